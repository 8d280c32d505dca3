#!/bin/bash
# Usage: capture.sh JARS SCENARIO > SCENARIO.tsv. See README.md.
set -eu
jars=$1 scenario=$2 work=$(mktemp -d)
trap 'rm -r "$work"' EXIT
javac -proc:none -cp "$jars/*" -d "$work" "$(dirname "$0")/Capture.java"
dropdb --if-exists "$scenario"
createdb "$scenario"

sql() { psql -q -v ON_ERROR_STOP=1 -o /dev/null "$scenario"; }

# Runs the connector, which is killed after it has committed only the first $1 records.
connector() {
    printf '%s\n' name=shop topic.prefix=shop plugin.name=pgoutput "slot.name=$scenario" \
        connector.class=io.debezium.connector.postgresql.PostgresConnector \
        "database.hostname=$PGHOST" "database.port=$PGPORT" "database.user=$PGUSER" "database.dbname=$scenario" \
        "offset.storage.file.filename=$work/offsets" offset.flush.interval.ms=0 "${settings[@]}" |
        java -XX:TieredStopAtLevel=1 -cp "$jars/*:$work" Capture "$1"
    echo "# killed"
}

case $scenario in
changes)
    settings=()
    sql <<SQL
CREATE TABLE orders (id int PRIMARY KEY, total numeric(10, 2));
INSERT INTO orders VALUES (1, 19.99), (2, 2), (3, 3);
SQL
    connector 99
    sql <<SQL
COPY orders FROM STDIN CSV;
4,4
5,5
6,6
\.
BEGIN;
UPDATE orders SET total = -0.05 WHERE id = 1;
UPDATE orders SET total = 19.99 WHERE id = 1;
UPDATE orders SET total = -0.05 WHERE id = 1;
COMMIT;
UPDATE orders SET id = 7 WHERE id = 2;
DELETE FROM orders WHERE id = 3;
SQL
    connector 0
    connector 0
    ;;
keyless | transactions | resumed)
    settings=(converter.schemas.enable=false skipped.operations=none)
    [ "$scenario" = keyless ] || settings+=(provide.transaction.metadata=true heartbeat.interval.ms=600000)
    sql <<SQL
CREATE TABLE visits (page text);
ALTER TABLE visits REPLICA IDENTITY FULL;
CREATE TABLE other (page text);
INSERT INTO visits VALUES ('a'), ('a');
SQL
    connector 99
    sql <<SQL
BEGIN;
INSERT INTO visits VALUES ('b'), ('b');
COPY visits FROM STDIN;
c
c
d
\.
COMMIT;
UPDATE visits SET page = 'e' WHERE page = 'a';
DELETE FROM visits WHERE page = 'b';
TRUNCATE visits, other;
SELECT pg_logical_emit_message(true, 'audit', 'x'), pg_logical_emit_message(true, 'audit', 'x');
SQL
    if [ "$scenario" = resumed ]; then
        connector 3
    else
        connector 0
        connector 4
    fi
    connector 0
    ;;
snapshots)
    settings=(converter.schemas.enable=false signal.data.collection=public.signals)
    sql <<SQL
CREATE TABLE orders (id int PRIMARY KEY);
CREATE TABLE signals (id text PRIMARY KEY, type text, data text);
INSERT INTO orders VALUES (1), (2);
SQL
    connector 0
    connector 99
    for id in 1 2; do
        sql <<<"INSERT INTO signals VALUES ($id, 'execute-snapshot', '{\"data-collections\": [\"public.orders\"]}')"
        connector 99 | grep -v ^shop.public.signals
    done
    ;;
outbox)
    settings=(transforms=outbox transforms.outbox.type=io.debezium.transforms.outbox.EventRouter)
    sql <<SQL
CREATE TABLE outbox (id uuid PRIMARY KEY, aggregatetype text, aggregateid text, type text, payload jsonb);
INSERT INTO outbox SELECT gen_random_uuid(), 'order', '1', 'Paid', '{"id": 1, "total": 19.99}' FROM generate_series(1, 2);
SQL
    connector 0
    settings+=(converter.schemas.enable=false)
    connector 0
    settings+=(converter.schemas.enable=true transforms.outbox.table.expand.json.payload=true)
    connector 0
    ;;
flattened)
    settings=(transforms=row transforms.row.type=io.debezium.transforms.ExtractNewRecordState)
    sql <<SQL
CREATE TABLE orders (id int PRIMARY KEY, total numeric(10, 2), wide numeric(50, 4), free numeric,
    list numeric(5, 1)[], missing numeric(5, 1), data bytea);
INSERT INTO orders VALUES (1, 19.99, -1234567890123456789012345678901234567890123456.7891, 0.001,
    '{0, -12.8, -25.6}', NULL, '\x07cf');
SQL
    connector 0
    ;;
esac
