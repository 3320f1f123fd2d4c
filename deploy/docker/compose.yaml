# Three nodes in one container, with the task log in a file: for one machine. docs/operate/services.md explains it.
services:
  oncekeeper:
    image: letters # your application, built FROM oncekeeper
    command: [oncekeeper, cluster, up, --app, "letters:app"]
    volumes: [data:/var/lib/oncekeeper]
    restart: unless-stopped
    stop_grace_period: 61m # at least drain_ms_max and 30 s; then running tasks are killed, and are in doubt
    healthcheck:
      test: [CMD, oncekeeper, status]
      start_period: 1m
    read_only: true
    tmpfs: [/tmp]
    cap_drop: [ALL]
    security_opt: ["no-new-privileges:true"]

  # Remote workers: `docker compose up --scale worker=3`. docs/operate/remote-workers.md says how to make worker.env.
  worker:
    image: letters
    command: [oncekeeper, worker, "letters:app", --threads, "8", --cpu-workers, "1", --drain, "3600"]
    scale: 0 # write your number here, or each `up` without --scale stops the workers
    user: nobody # as the nodes' user, it could store tasks through their shared writer, without a token
    env_file: [{path: worker.env, required: false}]
    network_mode: service:oncekeeper # nodes listen only inside their container
    depends_on:
      oncekeeper: {condition: service_healthy, restart: true}
    restart: unless-stopped
    stop_grace_period: 61m # a minute more than --drain
    read_only: true
    tmpfs: [/tmp]
    cap_drop: [ALL]
    security_opt: ["no-new-privileges:true"]

volumes:
  data:
