services:
  side:
    extends: {file: base.yaml, service: idle}
    pid: service:app
