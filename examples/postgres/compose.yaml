name: guestbook

x-web: &web
  build: web
  environment:
    PGHOST: db
    PGUSER: postgres
    PGPASSWORD: secret://guestbook-db

services:
  web:
    <<: *web
    restart: always
    ports:
      - "8080:8000"
    depends_on:
      migrate:
        condition: service_completed_successfully
    deploy:
      replicas: 2
    x-raptor:
      health: http:/health

  # A job: it runs once for each deploy, before the new tasks of `web` start.
  migrate:
    <<: *web
    command: python3 app.py migrate
    depends_on:
      db:
        condition: service_healthy

  db:
    image: postgres:17
    restart: always
    environment:
      POSTGRES_PASSWORD: secret://guestbook-db
    volumes:
      - data:/var/lib/postgresql/data
    healthcheck:
      test: pg_isready --host 127.0.0.1
      interval: 2s
      retries: 30

volumes:
  data:
