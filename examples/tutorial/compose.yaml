name: hello

services:
  web:
    image: nginx:stable
    restart: always
    volumes:
      - ./site:/usr/share/nginx/html:ro
    healthcheck:
      test: curl --fail http://localhost/
    deploy:
      replicas: 3
    x-ports:
      - hello.internal:80/https
