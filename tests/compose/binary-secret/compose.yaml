services:
  app:
    extends: {file: base.yaml, service: idle}
    secrets: [store]
secrets:
  store: {file: ./store.p12}
