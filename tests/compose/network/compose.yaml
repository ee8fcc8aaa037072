services:
  web:
    extends: {file: base.yaml, service: server}
    command: perl /net.pl serve 8000 8001 8002 50051 8003/udp
    environment: {WORD: web}
    container_name: ${CASE_ID}-named
    ports: ["${PORT_1}:8000", "127.0.0.1:${PORT_2}:8001", "${PORT_3}:8003/udp"]
    expose: [50051]
    networks: {default: {aliases: [www]}, back: }
  side:
    extends: {file: base.yaml, service: idle}
    network_mode: service:web
    volumes: ["./net.pl:/net.pl:ro"]
  stats:
    extends: {file: base.yaml, service: server}
    command: perl /net.pl serve 8125/udp 8000
    environment: {WORD: stats}
    expose: [8125/udp]
  db:
    extends: {file: base.yaml, service: server}
    environment: {WORD: db}
    networks: [back]
  client:
    extends: {file: base.yaml, service: client}
    links: ["stats:metrics"]
networks:
  back: {internal: true}
