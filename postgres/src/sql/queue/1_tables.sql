-- The queue. Times are microseconds since 1970, and an entry's shard is the last four bits of its `ordering`.

CREATE TABLE @@queue_meta (version integer NOT NULL);
INSERT INTO @@queue_meta VALUES (1);

-- No cache: a call that comes after another must draw higher numbers, on whatever connection.
CREATE SEQUENCE @@queue_numbers CACHE 1;

-- Inserted once and deleted once. Nothing has gone wrong with these yet.
CREATE TABLE @@queue_ready (
    number bigint NOT NULL,
    ordering bigint NOT NULL,
    -- When it was stored, or became due.
    at bigint NOT NULL,
    shard integer NOT NULL,
    -- Whether it has a row in `queue_notes`.
    noted boolean NOT NULL,
    queue text COLLATE "C" NOT NULL,
    id bytea NOT NULL,
    body bytea NOT NULL,
    PRIMARY KEY (queue, shard, number)
) WITH (@VACUUM = 10000, autovacuum_vacuum_cost_delay = 0);

CREATE TABLE @@queue_delayed (LIKE @@queue_ready, PRIMARY KEY (queue, shard, at, number)) WITH (@VACUUM = 10000);

-- The entries of keys that wait. Each such key has a row in `queue_waits`, and no other has.
CREATE TABLE @@queue_aside (
    LIKE @@queue_ready,
    failures bigint NOT NULL,
    postponed bigint NOT NULL,
    last_error bytea,
    PRIMARY KEY (queue, ordering, number)
) WITH (@VACUUM = 10000);

CREATE TABLE @@queue_waits (
    ordering bigint NOT NULL,
    until bigint NOT NULL,
    shard integer NOT NULL,
    queue text COLLATE "C" NOT NULL,
    PRIMARY KEY (queue, ordering)
) WITH (@VACUUM = 10000);

-- The conditions hold for every row. They keep a look-up by key from these indexes, which seem as good on an empty table.
CREATE INDEX @+queue_aside_at ON @@queue_aside (queue, at) WHERE at >= 0;
CREATE INDEX @+queue_waits_until ON @@queue_waits (queue, shard, until) WHERE until >= 0;

CREATE TABLE @@queue_dead (
    LIKE @@queue_aside,
    reason text COLLATE "C" NOT NULL,
    PRIMARY KEY (queue, number)
) WITH (@VACUUM = 10000);

CREATE TABLE @@queue_notes (
    id bytea PRIMARY KEY,
    cancel boolean NOT NULL,
    note bytea NOT NULL
) WITH (fillfactor = 70, @VACUUM = 10000);

-- 16 rows a queue, from its first holder on.
CREATE TABLE @@queue_shards (
    fence bigint NOT NULL,
    until bigint NOT NULL,
    shard integer NOT NULL,
    queue text COLLATE "C" NOT NULL,
    holder bytea,
    PRIMARY KEY (queue, shard)
) WITH (fillfactor = 50, @VACUUM = 1000);

-- Also those who have no shard yet: they lower the others' share.
CREATE TABLE @@queue_holders (
    until bigint NOT NULL,
    queue text COLLATE "C" NOT NULL,
    holder bytea NOT NULL,
    PRIMARY KEY (queue, holder)
) WITH (fillfactor = 50, @VACUUM = 1000);

-- Only the sums mean anything. Each process of the server adds to rows of its own, so no writer waits for another.
CREATE TABLE @@queue_counts (
    entries bigint NOT NULL,
    bytes bigint NOT NULL,
    at bigint NOT NULL,
    -- The process; 0 has what was folded.
    writer integer NOT NULL,
    dead boolean NOT NULL,
    queue text COLLATE "C" NOT NULL,
    reason text COLLATE "C" NOT NULL,
    PRIMARY KEY (queue, writer, dead, reason)
) WITH (fillfactor = 50, @VACUUM = 1000);

-- Fails unless this role can use the queue, and it is of this version.
CREATE FUNCTION @@queue_check(known integer) RETURNS void LANGUAGE plpgsql STABLE @PLANS AS $$
DECLARE
    version integer := (SELECT m.version FROM @@queue_meta m);
    lacking text;
BEGIN
    IF version IS DISTINCT FROM known THEN
        RAISE EXCEPTION 'the queue''s tables are of version %, and this release knows %: %', version, known,
            CASE WHEN version > known THEN 'upgrade this program'
            ELSE 'call `einmal_postgres::migrate`, or have the SQL of `queue_migrations` run' END;
    END IF;
    SELECT r.wanted || ' on ' || t.name::text INTO lacking
    FROM unnest(ARRAY[
        '@@queue_ready', '@@queue_delayed', '@@queue_aside', '@@queue_waits', '@@queue_dead', '@@queue_notes',
        '@@queue_shards', '@@queue_holders', '@@queue_counts'
    ]::regclass[]) t (name), unnest(ARRAY['SELECT', 'INSERT', 'UPDATE', 'DELETE']) r (wanted)
    WHERE NOT has_table_privilege(t.name, r.wanted) LIMIT 1;
    IF NOT has_sequence_privilege('@@queue_numbers', 'USAGE') THEN
        lacking := 'USAGE of @@queue_numbers';
    END IF;
    IF lacking IS NOT NULL THEN
        RAISE insufficient_privilege USING MESSAGE = format('the role %s lacks %s', current_user, lacking);
    END IF;
END
$$;

-- How a call begins that locks. What it reads behind a lock must be of that time.
CREATE FUNCTION @@queue_begin() RETURNS void LANGUAGE plpgsql VOLATILE AS $$
BEGIN
    IF current_setting('transaction_isolation') <> 'read committed' THEN
        RAISE EXCEPTION 'the queue needs READ COMMITTED: set default_transaction_isolation of the role % to it', current_user;
    END IF;
    PERFORM set_config('synchronous_commit', 'on', true), set_config('lock_timeout', '2s', true);
END
$$;

-- The first half of a queue's advisory locks. The second is a shard, for its entries, or -1, for the leases.
CREATE FUNCTION @@queue_key(q text) RETURNS integer LANGUAGE sql IMMUTABLE AS $$
    SELECT hashtext(('@@queue ' || q) COLLATE "C")
$$;

-- Adds to the counts: of those that wait, or with a reason of dead letters.
CREATE FUNCTION @@queue_add(q text, why text, more bigint, more_bytes bigint) RETURNS void LANGUAGE plpgsql VOLATILE AS $$
BEGIN
    INSERT INTO @@queue_counts AS c
        VALUES (more, more_bytes, @@now(), pg_backend_pid(), why IS NOT NULL, q, coalesce(why, ''))
    ON CONFLICT (queue, writer, dead, reason) DO UPDATE
        SET entries = c.entries + excluded.entries, bytes = c.bytes + excluded.bytes, at = excluded.at;
END
$$;

-- Counts anew, after rows were changed by hand. Whoever writes to a queue waits for it.
CREATE FUNCTION @@queue_recount() RETURNS void LANGUAGE plpgsql VOLATILE AS $$
BEGIN
    PERFORM @@queue_begin();
    LOCK TABLE @@queue_counts IN EXCLUSIVE MODE;
    DELETE FROM @@queue_counts;
    INSERT INTO @@queue_counts
    SELECT count(*), sum(e.bytes), 0, 0, e.reason IS NOT NULL, e.queue, coalesce(e.reason, '') FROM (
        SELECT t.queue, t.reason, octet_length(t.body) FROM @@queue_dead t
        UNION ALL SELECT t.queue, NULL, octet_length(t.body) FROM @@queue_ready t
        UNION ALL SELECT t.queue, NULL, octet_length(t.body) FROM @@queue_delayed t
        UNION ALL SELECT t.queue, NULL, octet_length(t.body) FROM @@queue_aside t
    ) e (queue, reason, bytes) GROUP BY e.queue, e.reason;
END
$$;
