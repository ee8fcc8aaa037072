services:
  app:
    extends: {file: base.yaml, service: idle}
    volumes:
      - ./tree:/tree:ro
      - ./data:/data
      - ./site:/site:ro
      - ./override.conf:/site/app.conf:ro
      - ./site:/usr/share/doc:ro
      - ../sibling:/sibling:ro
      - ./linked:/linked:ro
      - ./missing/inner:/missing
      - ./code:/code
      - /code/modules
  user:
    extends: {file: base.yaml, service: idle}
    user: "1000"
    volumes: ["./key.pem:/key.pem:ro", "./home:/home/user", ".:/project:ro"]
