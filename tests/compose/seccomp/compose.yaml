services:
  app:
    extends: {file: base.yaml, service: idle}
    security_opt: ["seccomp=./profile.json"]
