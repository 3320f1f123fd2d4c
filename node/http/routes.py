"""The table of all routes. The signature and the docstring of a handler say what its route takes and
answers."""

from __future__ import annotations

import asyncio
from typing import Any, get_args

from oncekeeper.connection.discovery import ROLES
from oncekeeper.log import remote_calls
from oncekeeper.message.wire import WireMessage
from oncekeeper.node.api import NodeApi
from oncekeeper.node.http import (
    access,
    attention,
    broker,
    charts,
    close,
    deployments,
    errors,
    graph,
    members,
    metrics,
    pull,
    queues,
    runs,
    schedules,
    search,
    status,
    submit,
    suspects,
    tasks,
    worker_log,
)
from oncekeeper.node.http.openapi import document
from oncekeeper.node.http.requests import BODY_BYTES_MAX, Route


async def get_openapi(node: NodeApi) -> dict[str, Any]:
    """This document"""
    return await asyncio.to_thread(document, ROUTES, node.identity.version)


CHANGE = (409, 503, 504)
TASK = (404, *CHANGE)

ROUTES: tuple[Route, ...] = (
    Route("GET", "/v1/health", "health", status.get_health, "", (503,)),
    Route("GET", "/v1/openapi.json", "openapi", get_openapi, "view submit"),
    Route("GET", "/v1/me", "me", access.get_me, " ".join(sorted(set().union(*ROLES.values())))),
    Route("GET", "/v1/access", "access", access.get_access, ""),
    Route("PUT", "/v1/access/{name}", "put_access", access.put_access, "", CHANGE),
    Route("DELETE", "/v1/access/{name}", "delete_access", access.delete_access, "", TASK),
    Route("GET", "/v1/node", "node", status.get_node, "view"),
    Route("GET", "/v1/nodes", "nodes", status.get_nodes, "view"),
    Route("POST", "/v1/nodes/lost", "lost", members.post_lost, "operate", (409, *CHANGE)),
    Route("GET", "/v1/workers", "workers", status.get_workers, "view"),
    Route("GET", "/v1/members", "members", members.get_members, "view"),
    Route("POST", "/v1/members", "add_member", members.post_member, "", TASK),
    Route("POST", "/v1/members/vote", "change_vote", members.post_vote, "", TASK),
    Route("POST", "/v1/members/remove", "remove_member", members.post_remove, "", TASK),
    Route("GET", "/v1/members/list", "members_list", members.get_list, ""),
    Route("GET", "/v1/deployments", "deployments", deployments.get_deployments, "view deploy", (409,)),
    Route("POST", "/v1/deployments", "deploy", deployments.post_deployment, "deploy", (409,), (), BODY_BYTES_MAX),
    Route("POST", "/v1/deployments/check", "check_deployment", deployments.post_check, "deploy", (409, 413), (),
          BODY_BYTES_MAX),
    Route("GET", "/v1/deployments/wheel", "wheel", deployments.get_wheel, "", (404, 409)),
    Route("GET", "/v1/status", "status", status.get_status, "view"),
    Route("GET", "/v1/attention", "attention", attention.get_attention, "view"),
    Route("GET", "/v1/charts", "charts", charts.get_charts, "view"),
    Route("POST", "/v1/ids", "ids", submit.post_ids, "submit worker", (503,)),
    Route("POST", "/v1/tasks", "submit", submit.post_tasks, "submit worker", (409, 413, 503, 504),
          accepts=(WireMessage, submit.TasksBody)),
    Route("POST", "/v1/tasks/check", "check_tasks", submit.post_check, "submit worker", (409, 413, 503),
          accepts=(WireMessage, submit.TasksBody)),
    Route("POST", "/v1/tasks/first", "first", submit.post_first, "submit worker", (), (), BODY_BYTES_MAX),
    Route("GET", "/v1/tasks", "list", search.get_tasks, "view"),
    Route("GET", "/v1/tasks/{id}", "task", tasks.get_task, "view submit worker", (404,)),
    Route("GET", "/v1/tasks/{id}/why", "why", tasks.get_why, "view", (404,)),
    Route("GET", "/v1/tasks/{id}/logs", "logs", tasks.get_logs, "view"),
    Route("GET", "/v1/tasks/{id}/tree", "tree", tasks.get_tree, "view", (404,)),
    Route("GET", "/v1/tasks/{id}/graph", "graph", graph.get_graph, "view", (404,)),
    Route("GET", "/v1/tasks/{id}/result", "result", tasks.get_result, "view submit worker", (404,)),
    Route("POST", "/v1/tasks/{id}/cancel", "cancel", tasks.post_cancel, "operate worker", TASK),
    Route("POST", "/v1/tasks/{id}/reschedule", "reschedule", tasks.post_reschedule, "operate", TASK),
    Route("POST", "/v1/tasks/{id}/retry", "retry", tasks.post_retry, "operate", TASK),
    Route("POST", "/v1/tasks/{id}/close", "close", close.post_close, "operate worker", TASK),
    Route("POST", "/v1/tasks/close", "close_many", close.post_close_many, "operate", CHANGE),
    Route("POST", "/v1/tasks/cancel", "cancel_many", tasks.post_cancel_many, "operate", CHANGE),
    Route("POST", "/v1/tasks/retry", "retry_many", tasks.post_retry_many, "operate", CHANGE),
    Route("POST", "/v1/tasks/states", "states", tasks.post_states, "view worker"),
    Route("GET", "/v1/runs", "runs", runs.get_runs, "view"),
    Route("GET", "/v1/runs/{id}", "run", runs.get_run, "view", (404,)),
    Route("GET", "/v1/runs/{id}/result", "run_result", runs.get_result, "view submit worker", (404,)),
    Route("GET", "/v1/runs/{id}/stream", "run_stream", runs.get_stream, "view submit worker", (404, 410)),
    Route("GET", "/v1/runs/{id}/values", "run_values", runs.get_values, "view submit worker", (404,)),
    Route("GET", "/v1/runs/{id}/pages", "run_pages", runs.get_pages, "view", (404,)),
    Route("POST", "/v1/runs/{id}/cancel", "cancel_run", runs.post_cancel, "operate", TASK),
    Route("POST", "/v1/runs/{id}/retry", "retry_run", runs.post_retry, "operate", (413, *TASK)),
    Route("POST", "/v1/workflows/{name}/messages", "send", runs.post_message, "submit worker", (413, *TASK)),
    Route("GET", "/v1/attempts", "attempts", search.get_attempts, ""),
    Route("GET", "/v1/events", "events", search.get_events, ""),
    Route("GET", "/v1/decisions", "decisions", search.get_decisions, ""),
    Route("GET", "/v1/errors", "errors", errors.get_errors, "view"),
    Route("POST", "/v1/delays/changed", "delays_changed", tasks.post_delays_changed, ""),
    Route("POST", "/v1/pull", "pull", pull.post_pull, "pull", (503,)),
    Route("POST", "/v1/pull/answers", "pull_answers", pull.post_answers, "pull", (503, 504), (), BODY_BYTES_MAX,
          has_results=True),
    Route("POST", "/v1/pull/extend", "pull_extend", pull.post_extend, "pull"),
    Route("POST", remote_calls.PATH, "log", worker_log.post_log, "worker", (409, 413, 503, 504),
          accepts=get_args(remote_calls.LogCall)),
    Route("POST", "/v1/broker/publish", "publish", broker.post_publish, "submit view worker", (413,), (),
          broker.REQUEST_BYTES_MAX),
    Route("POST", "/v1/broker/listen", "listen", broker.post_listen, "submit view worker"),
    Route("POST", "/v1/broker/copies", "copies", broker.post_copies, "", (), (), broker.REQUEST_BYTES_MAX),
    Route("GET", "/v1/broker/consumers", "consumers", broker.get_consumers, "submit view worker"),
    Route("GET", "/v1/broker/queues/{queue}", "queue_length", broker.get_length, "submit view worker", (503,)),
    Route("GET", "/v1/broker/delayed", "delayed", broker.get_delayed, "view worker"),
    Route("GET", "/v1/suspects", "suspects", suspects.get_suspects, "view"),
    Route("POST", "/v1/suspects/rule", "rule", suspects.post_rule, "operate", CHANGE),
    Route("POST", "/v1/suspects/check", "check", suspects.post_check, "operate", CHANGE),
    Route("GET", "/v1/queues", "queues", queues.get_queues, "view"),
    Route("POST", "/v1/queues/{queue}/pause", "pause", queues.post_pause, "operate", TASK),
    Route("POST", "/v1/queues/{queue}/resume", "resume", queues.post_resume, "operate", TASK),
    Route("POST", "/v1/queues/{queue}/limits", "set_limits", queues.post_limits, "operate", TASK),
    Route("GET", "/v1/handlers", "handlers", queues.get_handlers, "view submit worker"),
    Route("POST", "/v1/partitions/skip", "skip", queues.post_skip, "", CHANGE),
    Route("GET", "/v1/metrics", "metrics", metrics.get_metrics, "metrics"),
    Route("GET", "/v1/metrics/targets", "metrics_targets", metrics.get_targets, "metrics"),
    Route("GET", "/v1/snapshot", "snapshot", metrics.get_snapshot, "metrics"),
    Route("GET", "/v1/backlog", "backlog", metrics.get_backlog, "metrics"),
    Route("GET", "/v1/schedules", "schedules", schedules.get_schedules, "view"),
    Route("GET", "/v1/schedules/{name}", "schedule", schedules.get_schedule, "view", (404,)),
    Route("GET", "/v1/schedules/{name}/runs", "schedule_runs", schedules.get_runs, "view", (404,)),
    Route("GET", "/v1/schedule-times", "schedule_times", schedules.get_times, "view"),
    Route("PUT", "/v1/schedules/{name}", "put_schedule", schedules.put_schedule, "operate", CHANGE),
    Route("DELETE", "/v1/schedules/{name}", "delete_schedule", schedules.delete_schedule, "operate", TASK),
    Route("POST", "/v1/schedules/{name}/pause", "pause_schedule", schedules.pause_schedule, "operate", TASK),
    Route("POST", "/v1/schedules/{name}/resume", "resume_schedule", schedules.resume_schedule, "operate", TASK),
    Route("POST", "/v1/schedules/{name}/fire", "fire_schedule", schedules.fire_schedule, "operate", TASK),
)  # fmt: skip
