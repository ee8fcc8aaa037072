RUN export DEBIAN_FRONTEND=noninteractive && apt-get -qq update \
 && apt-get -qq install -y --no-install-recommends postgresql mariadb-server sqlite3 \
 && ln -s /usr/lib/postgresql/*/bin/* /usr/local/bin/ && rm -rf /var/lib/apt/lists/* /var/lib/mysql
