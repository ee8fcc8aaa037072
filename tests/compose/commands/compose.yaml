services:
  app:
    extends: {file: base.yaml, service: server}
    command: sh -c 'echo to-output; echo to-errors >&2; exec perl /net.pl serve 8000'
    environment: {WORD: "${WORD:-default}"}
    working_dir: /usr
    ports: ["${PORT_1}:8000"]
    volumes: ["data:/data"]
  tool:
    extends: {file: base.yaml, service: client}
    command: echo own command
    profiles: [tools]
volumes: {data: }
