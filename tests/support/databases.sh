#!/bin/sh
# Simulates a bank on one of three databases, for the snapshot tests and benchmark. The files are in /data.
#
#   databases.sh run NAME     transfers money between accounts forever; creates /tmp/busy once it has started
#   databases.sh check NAME   exits with 0 if the database passes its own check and no money is missing
#
# NAME is postgres, mariadb or sqlite. Two variables apply to postgres: SCALE sets its size in units of 15 MB, and
# RATE sets its commits per second. With RATE=0, postgres only listens.
set -eu

as_postgres() { runuser -u postgres -- "$@"; }

start_postgres() {
    chown postgres /data
    cd /data
    [ -e PG_VERSION ] || as_postgres initdb --no-sync -D /data >/dev/null
    rm -f postmaster.pid
    as_postgres pg_ctl -D /data -t 300 -w -l /tmp/log -o '-c max_wal_size=80MB -c min_wal_size=32MB' start ||
        { cat /tmp/log; exit 1; }
}

run_postgres() {
    start_postgres
    as_postgres psql -c 'select from pgbench_branches' || as_postgres pgbench -i -q -s "${SCALE:-2}"
    touch /tmp/busy
    [ "${RATE:-100}" != 0 ] || exec sleep infinity
    while sleep 3; do as_postgres psql -qc checkpoint; done &
    as_postgres pgbench -n -c 2 -R "${RATE:-100}" -T 100000
}

check_postgres() {
    start_postgres
    as_postgres pg_amcheck --install-missing --heapallindexed
    sums=$(as_postgres psql -Atc 'select count(distinct total), count(total) from (
        select sum(abalance) as total from pgbench_accounts union all select sum(tbalance) from pgbench_tellers
        union all select sum(bbalance) from pgbench_branches union all select sum(delta) from pgbench_history) s')
    [ "$sums" = '1|4' ]
}

# transfers BEGIN: prints SQL statements that never change the sum of all balances.
transfers() {
    BEGIN=$1 perl -e '$| = 1; while (1) {
        printf "$ENV{BEGIN}; update account set balance = balance - 7 where id = %d; " .
            "update account set balance = balance + 7 where id = %d; commit;\n", 1 + rand 50000, 1 + rand 50000;
        select undef, undef, undef, 0.01 }'
}

start_mariadb() {
    chown mysql /data
    mkdir -p /run/mysqld
    chown mysql /run/mysqld
    small='--datadir=/data --user=mysql --innodb-log-file-size=8M --innodb-buffer-pool-size=8M'
    # shellcheck disable=SC2086
    [ -e /data/mysql ] || mariadb-install-db $small --skip-test-db >/dev/null
    # shellcheck disable=SC2086
    mariadbd $small --skip-networking --loose-innodb-use-native-aio=1 >/tmp/log 2>&1 &
    for _ in $(seq 1000); do
        mariadb-admin ping >/dev/null 2>&1 && return
        kill -0 $! || break
        sleep 0.2
    done
    cat /tmp/log
    exit 1
}

run_mariadb() {
    start_mariadb
    mariadb -e 'create database if not exists bank; use bank; create table if not exists account (primary key (id))
        select seq as id, 0 as balance, repeat(md5(seq), 4) as owner from seq_1_to_50000'
    touch /tmp/busy
    transfers begin | mariadb bank
}

check_mariadb() {
    start_mariadb
    mariadb -Ne 'check table account extended' bank | grep -q 'status.OK'
    [ "$(mariadb -Ne 'select sum(balance), count(*) from account' bank | tr '\t' ' ')" = '0 50000' ]
}

run_sqlite() {
    sqlite3 /data/bank 'pragma journal_mode = wal;
        create table if not exists account (id integer primary key, balance, owner);
        insert or ignore into account select value, 0, randomblob(128) from generate_series(1, 50000)'
    touch /tmp/busy
    { echo 'pragma mmap_size = 100000000; pragma wal_autocheckpoint = 50;'; transfers begin; } | sqlite3 /data/bank
}

check_sqlite() {
    found=$(sqlite3 /data/bank 'pragma integrity_check; select sum(balance), count(*) from account')
    [ "$(echo "$found" | tr '\n' ' ')" = 'ok 0|50000 ' ]
}

"$1_$2"
