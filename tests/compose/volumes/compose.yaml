services:
  db:
    extends: {file: base.yaml, service: idle}
    image: ${CASE_ID}-volume
    environment: {VERSION: "${VERSION:-1}"}
    volumes:
      - named:/named
      - external:/external
      - /unnamed
      - called:/called
      - bound:/bound
      - empty:/empty:nocopy
      - named:/again:ro
  peer:
    extends: {file: base.yaml, service: idle}
    volumes_from: [lender]
    profiles: [peer]
  lender:
    extends: {file: base.yaml, service: idle}
    volumes: [named:/named]
    profiles: [peer]
volumes:
  named: {labels: {purpose: test}}
  external: {name: "${CASE_ID}-external", external: true}
  called: {name: "${CASE_ID}-called"}
  bound: {driver_opts: {type: none, o: bind, device: "${MACHINE}"}}
  empty:
