# What every service of the cases extends.
services:
  base:
    image: ${RAPTOR_TEST_IMAGE}
    init: true
    labels: {raptor.test.run: "${RAPTOR_TEST_RUN}", raptor.test.case: "${CASE_ID}"}
  idle:
    extends: base
    command: sleep 9999
  # Names that Docker does not know are asked of nobody else.
  client:
    extends: idle
    dns: 127.0.0.1
    volumes: ["./net.pl:/net.pl:ro"]
  server:
    extends: client
    command: perl /net.pl serve 8000
