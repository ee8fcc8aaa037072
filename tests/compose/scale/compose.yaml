services:
  web:
    extends: {file: base.yaml, service: idle}
    deploy: {replicas: "${REPLICAS:-2}"}
    volumes: [/own]
    depends_on: {extra: {condition: service_started, required: false}}
  none:
    extends: {file: base.yaml, service: idle}
    scale: 0
  extra:
    extends: {file: base.yaml, service: idle}
    profiles: [extra]
