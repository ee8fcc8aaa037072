name: home

services:
  dashboard:
    image: nginx:stable
    restart: always
    ports:
      - "8080:80"
    volumes:
      - ./site:/usr/share/nginx/html:ro
    deploy:
      replicas: 2
