services:
  app:
    extends: {file: base.yaml, service: server}
    environment: {WORD: "${WORD}"}
    volumes: ["./app.db:/app.db", "./data:/data", "own:/own"]
    networks: {default: , front: {aliases: ["${WORD}"]}}
volumes: {own: }
networks:
  front: {name: "${CASE_ID}-front", external: "${IS_SECOND}"}
