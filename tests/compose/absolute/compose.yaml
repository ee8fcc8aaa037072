services:
  app:
    extends: {file: base.yaml, service: idle}
    volumes:
      - ${MACHINE}/folder:/folder
      - ${MACHINE}/file:/file:ro
      - ${PROJECT}/inner:/inner
  new:
    extends: {file: base.yaml, service: idle}
    volumes: ["${MACHINE}/new/data:/new"]
