services:
  writer:
    extends: {file: base.yaml, service: idle}
    environment: {VERSION: "${VERSION:-1}"}
    volumes: ["./shared:/shared", "./app.db:/app.db", "./data:/data"]
  reader:
    extends: {file: base.yaml, service: idle}
    volumes: ["./shared:/shared:ro", "./shared/inner:/inner:ro", "./app.db:/app.db:ro"]
  web:
    extends: {file: base.yaml, service: idle}
    volumes: ["./site:/site:ro", "./web.conf:/web.conf:ro"]
