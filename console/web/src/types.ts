// What the nodes' API answers, as far as the page reads it.

export const STATES = ["waiting", "delayed", "running", "suspect", "executed", "dead", "cancelled"] as const;
export type State = (typeof STATES)[number];

/** People also tell these ways to wait apart. */
export type ShownState = State | "paused" | "blocked" | "retrying";

/** An answer that several nodes contribute to. */
export interface Gathered {
  unreachable: string[]; // whose part is missing
  faults?: Record<string, string>; // those of them that answered with an error, and the error
}

export interface Me {
  name: string;
  may_act: boolean;
  is_admin: boolean;
  picture: Picture | null; // how the cluster was a moment ago
  provider: string; // where people can sign in
}

export interface Node {
  node: string;
  pid: number;
  role: string;
  term: number;
  applied_index: number;
  lease_left_ms: number;
  takes_work: boolean;
  running: number;
  tasks_settled: number;
  code: string; // "" if none was deployed
  workers: Record<string, number>;
  notes: string[];
}

export interface Partition {
  partition: number;
  owner: string | null;
  waiting: number;
  running: number;
}

export interface Queue {
  queue: string;
  paused: boolean;
  handlers: string[];
  waiting: number;
  delayed?: number;
  running: number;
  oldest_ms_ago: number | null;
  limits: Limits;
}

export interface Limits {
  rate: string | null;
  concurrency: number | null;
  weight: number;
  reserved: number;
  set_by: string | null;
}

export interface Handler {
  name: string;
  queue: string;
  ttr_ms: number; // 0: no limit
  priority?: number;
  retries: number;
  on_doubt: "rerun" | "check" | "skip" | "hold";
  rule?: string | null; // what holds for each value of its arguments
  measured: { length: string; why: string; tasks: number; mean_ms: number; memory_bytes?: number | null };
}

export interface Need {
  kind: "quorum" | "partition" | "suspects" | "twice" | "stuck" | "outbox" | "cause" | "dead" | "late" | "schedule" | "node" | "note" | "queue";
  title: string;
  detail: string;
  count: number;
  since: string | number | null;
  search: string;
}

export interface Cause {
  cause: string;
  title: string;
  example?: string | null;
  place: string | null;
  by_hour: number[];
  handlers: string[];
  failed: number;
  dead: number;
  dead_more: boolean;
  in_doubt?: number; // tasks that wait for a person
  last: string;
}

export type Many = "retry" | "cancel" | "close" | "resolve";
export type Verdict = "executed" | "not_executed";

/** An act on all tasks that a search finds. The console's server carries it out. */
export interface Job {
  id: number;
  act: Many;
  verdict: Verdict | ""; // of tasks in doubt, once the job has started
  title: string;
  line: string;
  by: string;
  made_ms: number;
  state: "looking" | "ready" | "running" | "stopped" | "done" | "failed";
  matches: number;
  more: boolean;
  handlers: Record<string, number>;
  first: Pick<Row, "id" | "handler" | "error">[];
  missing: string[];
  handled: number;
  done: number;
  refused: Record<string, number>;
  examples: Record<string, string>;
  trouble: string;
}

/** [when in ms, tasks executed a second, waiting, dead] */
export type Point = [number, number, number, number];

export interface WorkersSummary {
  working: number;
  draining: number;
  out_of_reach: number;
  running: number;
  slots: number;
  versions: { code: string; release: string; workers: number }[]; // the newest first
}

export interface Picture extends Gathered {
  at_ms: number;
  error: string;
  tasks: Partial<Record<State, number>>;
  paused: number; // a part of those that wait, like `dependent`
  dependent: number; // they come after other tasks
  estimated: boolean; // the numbers of waiting and delayed tasks
  queues_more: boolean; // the queues may have more tasks than they show
  held: number;
  fresh: boolean;
  nodes: Node[];
  remote_workers: WorkersSummary | null; // null: the cluster has never had any
  partitions: Partition[];
  voters: string[];
  diskless: boolean;
  queues: Queue[];
  needs: Need[];
  aside: Need[];
  point: Point | null;
}

export interface Row {
  id: string;
  state: State;
  state_name?: string;
  queue: string | null;
  handler: string | null;
  attempt: number | null;
  node: string | null;
  due: string | null;
  submitted: string | null;
  started: string | null;
  ended: string | null;
  error: string | null;
  key?: string | null;
  arguments?: string | null; // the beginning of their JSON
}

export interface Page extends Gathered {
  searched?: { summary: string };
  tasks: Row[];
  next: string | null;
}

export interface Attempt {
  attempt: number;
  fence: number;
  node: string;
  claimed: string | null;
  started: string | null;
  ended: string | null;
  ending: "done" | "retry" | "dead" | "doubt" | "released" | "lapsed";
  waited_ms?: number | null;
  result: unknown;
  result_left_out?: LeftOut;
  error: string | null;
  trace: string | null;
  cause: string | null;
}

/** A value that the node has not sent, because it is long. */
export interface LeftOut {
  bytes: number;
  start: string; // of its JSON text
}

export interface Task extends Gathered {
  twice?: boolean; // it may have taken effect twice, and nobody has dismissed that
  closed?: { by: string; at: string | null; reason: string } | null;
  id: string;
  state: State;
  queue: string | null;
  handler: string | null;
  key: string | null;
  body: unknown;
  body_left_out?: LeftOut;
  ttr_ms: number | null;
  attempt: number | null; // the present or next one; `fence` and `node` belong to it
  fence: number | null;
  node: string | null;
  held: boolean;
  submitted_by: string | null;
  run?: string | null;
  priority?: number | null;
  running?: { claimed: string | null } | null;
  due: string | null;
  submitted: string | null;
  attempts: Attempt[];
  progress: { done: number; total: number; note: string } | null;
  state_name?: string; // nodes of earlier releases lack this and `summary`
  merged_into?: string | null; // then the state and the attempts are those of that task
  value?: { text: string; behind: string[]; search?: string } | null;
  summary?: string[];
  story: string[];
}

export interface Suspect {
  id: string;
  fence: number;
  node: string;
  attempt: number;
  why: string;
  since_ms_ago: number;
  held: boolean;
  reason: string | null;
  handler: string | null;
  has_check: boolean;
  doubt?: string; // why it is in doubt
  cause?: string;
}

/** The tasks that wait for a person for the same cause. */
export interface DoubtCause {
  cause: string;
  title: string;
  count: number;
  handlers: Record<string, number>;
}

export interface Schedule {
  name: string;
  schedule: string;
  tz: string | null;
  handler: string;
  queue: string;
  body: unknown;
  ttr_ms: number;
  catch_up: "latest" | "all" | "none";
  /** Nodes of earlier releases lack this field, and those about skipped runs. */
  overlap?: "allow" | "skip";
  skipped?: number;
  last_skipped?: string | null;
  skipped_behind?: string | null;
  owner: "code" | "hand";
  by: string | null;
  revision: number;
  paused: boolean;
  last: string | null;
  next: string | null;
  fired: number;
  missed: number;
  error: string | null;
}
