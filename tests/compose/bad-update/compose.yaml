services:
  web:
    extends: {file: base.yaml, service: server}
    command: sh -c 'test ${VERSION} != 2 && exec perl /net.pl serve 8000'
    environment: {WORD: "v${VERSION}"}
    ports: ["${PORT_1}:8000"]
