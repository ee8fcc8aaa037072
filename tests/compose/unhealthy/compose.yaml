x-checked: &checked
  extends: {file: base.yaml, service: idle}
  healthcheck: {test: test ! -e /sick, interval: 2s, retries: 1, start_period: 60s}
services:
  free: *checked
  named: {<<: *checked, volumes: ["data:/data"]}
  image: {<<: *checked, image: "${CASE_ID}-volume"}
volumes: {data: }
