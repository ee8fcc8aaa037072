services:
  app:
    extends: {file: base.yaml, service: idle}
    volumes: ["./data:/data"]
