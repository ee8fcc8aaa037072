services:
  app:
    extends: {file: base.yaml, service: server}
    command:
      - sh
      - -c
      - |
        echo v${VERSION} >>/db/log
        if [ ${VERSION} = 2 ]; then echo begins >>/db/log; sleep 15; echo done >>/db/log; fi
        exec perl /net.pl serve 8000
    environment: {WORD: "v${VERSION}"}
    ports: ["${PORT_1}:8000"]
    volumes: ["db:/db"]
    # No test: this only shortens the 90 s after which raptor expects the port to be open.
    healthcheck: {interval: 2s, retries: 4}
volumes: {db: }
