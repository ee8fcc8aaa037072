services:
  plain:
    extends: {file: base.yaml, service: base}
    command: [sh, -c, 'printf "[%s]" "$$@" >/arguments; exec sleep 9999', sh, "a b", "", "$$HOME"]
    env_file: [first.env, {path: missing.env, required: false}]
    environment:
      QUOTED: 'a "b"  c'
      LINES: "one\ntwo"
      EMPTY: ""
      OVERRIDDEN: environment
      FROM_SHELL:
      NEVER_SET:
      FROM_DOTENV: ${DOTENV}
      DEFAULTED: ${NEVER_SET:-default}
      DOLLAR: $$HOME
    hostname: box
    domainname: example.test
    working_dir: /made/here
    labels: {purpose: "a test"}
    dns: [192.0.2.53]
    dns_search: [search.test]
    dns_opt: [attempts:1]
    extra_hosts: ["fixed=192.0.2.7", "machine:host-gateway"]
    cap_add: [NET_ADMIN]
    cap_drop: [CHOWN]
    sysctls: {net.core.somaxconn: 777}
    ulimits: {nofile: {soft: 500, hard: 600}}
    mem_limit: 64m
    pids_limit: 77
    shm_size: 8m
    oom_score_adj: 300
    devices: ["/dev/zero:/dev/nothing"]
    tmpfs: ["/programs:exec,size=10m", /scratch, "/owned:uid=1234,gid=4321,mode=750"]
    volumes: [{type: tmpfs, target: /long, tmpfs: {size: 2m}}]
  locked:
    extends: {file: base.yaml, service: base}
    image: ${CASE_ID}-entry
    entrypoint: [sh, -c, 'echo "own $$*" >/tmp/arguments; exec sleep 9999', sh]
    user: "1000:2000"
    group_add: ["3000"]
    read_only: true
    tmpfs: ["/tmp:mode=1777"]
    cap_drop: [ALL]
    security_opt: ["no-new-privileges:true"]
    network_mode: none
    tty: true
    logging: {driver: json-file, options: {max-size: 1m}}
    deploy: {resources: {limits: {cpus: "0.5", memory: 48m}}}
  image:
    extends: {file: base.yaml, service: base}
    image: ${CASE_ID}-entry
    init: false
    stop_signal: SIGKILL
  command:
    extends: {file: base.yaml, service: base}
    image: ${CASE_ID}-entry
    command: one "two three"
    environment: {OF_IMAGE: file}
