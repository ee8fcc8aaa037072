name: notes

services:
  web:
    image: nginx:stable
    restart: always
    ports:
      - "8080:80"
    volumes:
      - pages:/usr/share/nginx/html
    x-machines: [web-1]

volumes:
  pages:
