services:
  db:
    extends: {file: base.yaml, service: server}
    environment: {WORD: db}
    volumes: ["state:/state"]
    healthcheck: {test: test -e /state/initialised, interval: 1s, retries: 40}
  setup:
    extends: {file: base.yaml, service: client}
    command:
      - sh
      - -c
      - |
        until perl /net.pl ask db 8000 | grep db; do sleep 0.5; done
        touch /state/initialised
        exec sleep 9999
    volumes: ["state:/state"]
    depends_on: [db]
  web:
    extends: {file: base.yaml, service: server}
    environment: {WORD: web}
    ports: ["${PORT_1}:8443", "${PORT_2}:8000"]
    healthcheck: {interval: 1s, retries: 40}
volumes: {state: }
