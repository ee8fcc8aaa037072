services:
  app:
    extends: {file: base.yaml, service: idle}
    build: ./not-there
