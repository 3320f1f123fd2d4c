"""The cluster in memory has no programs that pull tasks."""

from oncekeeper import App
from oncekeeper.chaos.testing.memory_cluster import InMemoryCluster

app = App("post")


@app.task(kind="pulled")
def send(to: str) -> str:
    return f"sent to {to}"


def test_the_cluster_runs_the_function_of_a_pulled_handler_itself() -> None:
    with InMemoryCluster() as cluster:
        cluster.use(app)
        tasks = [send.submit(to) for to in "abc"]
        cluster.run_until_idle()
        assert [task.result() for task in tasks] == ["sent to a", "sent to b", "sent to c"]
