from django.http import HttpResponse
from django.urls import path

from shop.tasks import notify


async def awaits(request):
    return HttpResponse((await notify.submit_async("awaited")).id)


async def blocks(request):
    return HttpResponse(notify.submit("blocked").id)


urlpatterns = [path("awaits", awaits), path("blocks", blocks)]
