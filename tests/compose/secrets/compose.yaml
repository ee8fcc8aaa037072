services:
  app:
    extends: {file: base.yaml, service: idle}
    image: ${CASE_ID}-user
    secrets:
      - file
      - variable
      - {source: renamed, target: other-name}
      - {source: elsewhere, target: /etc/elsewhere}
      - {source: owned, uid: "65534", gid: "65534", mode: 0o440}
      - private
    configs:
      - plain
      - {source: script, target: /usr/local/bin/script}
      - {source: text, target: /etc/text.conf}
      - {source: variable, target: /etc/variable.conf, uid: "65534", gid: "65534", mode: 0o640}
  other:
    extends: {file: base.yaml, service: idle}
secrets:
  file: {file: ./password}
  variable: {environment: TOKEN}
  renamed: {file: ./password}
  elsewhere: {file: ./password}
  owned: {environment: TOKEN}
  private: {file: ./private}
configs:
  plain: {file: ./plain.conf}
  script: {file: ./script}
  text: {content: "token=${TOKEN} $$literal"}
  variable: {environment: TOKEN}
