services:
  app:
    extends: {file: base.yaml, service: idle}
    environment: {PASSWORD: "${PASSWORD:?}"}
    volumes: ["external:/external"]
volumes:
  external: {name: "${CASE_ID}-external", external: true}
