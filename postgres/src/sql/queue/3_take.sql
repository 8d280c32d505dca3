-- Taking entries, and what came of them. Whoever moves or removes entries has their shard's advisory lock, and no shard
-- is taken over without it. Unlike a lock of the lease's row, it writes nothing.

-- The fence of each shard, from 0; NULL where it has no holder.
CREATE FUNCTION @@queue_fences(q text) RETURNS bigint[] LANGUAGE plpgsql STABLE AS $$
BEGIN
    RETURN ARRAY(SELECT CASE WHEN s.holder IS NOT NULL THEN s.fence END FROM @@queue_shards s WHERE s.queue = q ORDER BY s.shard);
END
$$;

-- Those of these shards that have these fences, in their order.
CREATE FUNCTION @@queue_held(q text, shards integer[], fences bigint[]) RETURNS integer[] LANGUAGE plpgsql STABLE AS $$
DECLARE
    valid bigint[] := @@queue_fences(q);
BEGIN
    RETURN ARRAY(SELECT DISTINCT i.shard FROM unnest(shards, fences) i (shard, fence) WHERE valid[i.shard + 1] = i.fence ORDER BY 1);
END
$$;

-- Locks those. Their fences must be read again behind it.
CREATE FUNCTION @@queue_lock(q text, held integer[]) RETURNS void LANGUAGE plpgsql VOLATILE AS $$
BEGIN
    PERFORM @@queue_begin();
    PERFORM pg_advisory_xact_lock(@@queue_key(q), s) FROM unnest(held) s;
END
$$;

-- The ready entries of up to 16 shards, by their numbers. It becomes a part of the statement that calls it, and merges one
-- scan for each shard: so it reads no more than is asked for.
CREATE FUNCTION @@queue_front(q text, held integer[]) RETURNS SETOF @@queue_ready LANGUAGE sql STABLE AS $$
    SELECT * FROM (
        (SELECT * FROM @@queue_ready t WHERE t.queue = q AND t.shard = held[1] ORDER BY t.number)
        UNION ALL (SELECT * FROM @@queue_ready t WHERE t.queue = q AND t.shard = held[2] ORDER BY t.number)
        UNION ALL (SELECT * FROM @@queue_ready t WHERE t.queue = q AND t.shard = held[3] ORDER BY t.number)
        UNION ALL (SELECT * FROM @@queue_ready t WHERE t.queue = q AND t.shard = held[4] ORDER BY t.number)
        UNION ALL (SELECT * FROM @@queue_ready t WHERE t.queue = q AND t.shard = held[5] ORDER BY t.number)
        UNION ALL (SELECT * FROM @@queue_ready t WHERE t.queue = q AND t.shard = held[6] ORDER BY t.number)
        UNION ALL (SELECT * FROM @@queue_ready t WHERE t.queue = q AND t.shard = held[7] ORDER BY t.number)
        UNION ALL (SELECT * FROM @@queue_ready t WHERE t.queue = q AND t.shard = held[8] ORDER BY t.number)
        UNION ALL (SELECT * FROM @@queue_ready t WHERE t.queue = q AND t.shard = held[9] ORDER BY t.number)
        UNION ALL (SELECT * FROM @@queue_ready t WHERE t.queue = q AND t.shard = held[10] ORDER BY t.number)
        UNION ALL (SELECT * FROM @@queue_ready t WHERE t.queue = q AND t.shard = held[11] ORDER BY t.number)
        UNION ALL (SELECT * FROM @@queue_ready t WHERE t.queue = q AND t.shard = held[12] ORDER BY t.number)
        UNION ALL (SELECT * FROM @@queue_ready t WHERE t.queue = q AND t.shard = held[13] ORDER BY t.number)
        UNION ALL (SELECT * FROM @@queue_ready t WHERE t.queue = q AND t.shard = held[14] ORDER BY t.number)
        UNION ALL (SELECT * FROM @@queue_ready t WHERE t.queue = q AND t.shard = held[15] ORDER BY t.number)
        UNION ALL (SELECT * FROM @@queue_ready t WHERE t.queue = q AND t.shard = held[16] ORDER BY t.number)
    ) r ORDER BY r.number OFFSET 0
$$;

-- Whether a delayed entry of these shards is due.
CREATE FUNCTION @@queue_has_delayed(q text, held integer[], clock bigint) RETURNS boolean LANGUAGE plpgsql STABLE AS $$
BEGIN
    RETURN EXISTS (SELECT FROM unnest(held) s, LATERAL (
        SELECT FROM @@queue_delayed t WHERE t.queue = q AND t.shard = s AND t.at <= clock LIMIT 1
    ) d);
END
$$;

-- Whether a key of these shards is aside, and has waited its time by `clock`.
CREATE FUNCTION @@queue_has_aside(q text, held integer[], clock bigint) RETURNS boolean LANGUAGE plpgsql STABLE AS $$
BEGIN
    RETURN EXISTS (SELECT FROM unnest(held) s, LATERAL (
        SELECT FROM @@queue_waits t WHERE t.queue = q AND t.shard = s AND t.until >= 0 AND t.until <= clock
        ORDER BY t.until LIMIT 1
    ) w);
END
$$;

-- The writes of a take: what is due becomes ready, and what is ready goes aside if its key is there.
CREATE FUNCTION @@queue_move(q text, shards integer[], fences bigint[], skip bigint[], most bigint) RETURNS void
LANGUAGE plpgsql VOLATILE @PLANS AS $$
DECLARE
    clock bigint := @@now();
    held integer[] := @@queue_held(q, shards, fences);
    any_delayed boolean := @@queue_has_delayed(q, held, clock);
    any_aside boolean := @@queue_has_aside(q, held, 1::bigint << 62);
BEGIN
    IF NOT (any_delayed OR any_aside) THEN
        RETURN;
    END IF;
    PERFORM @@queue_lock(q, held);
    held := @@queue_held(q, shards, fences);
    IF any_delayed THEN
        WITH old AS (
            DELETE FROM @@queue_delayed t WHERE t.ctid = ANY (ARRAY(
                SELECT d.spot FROM unnest(held) s, LATERAL (
                    SELECT e.ctid AS spot, e.at, e.number FROM @@queue_delayed e
                    WHERE e.queue = q AND e.shard = s AND e.at <= clock ORDER BY e.at, e.number LIMIT greatest(most, 1024)
                ) d ORDER BY d.at, d.number LIMIT greatest(most, 1024)
            )) RETURNING t.*
        )
        INSERT INTO @@queue_ready SELECT nextval('@@queue_numbers'), o.ordering, o.at, o.shard, o.noted, q, o.id, o.body
        FROM (SELECT * FROM old ORDER BY at, number OFFSET 0) o;
    END IF;
    IF any_aside THEN
        WITH old AS (
            DELETE FROM @@queue_ready t WHERE t.ctid = ANY (ARRAY(
                SELECT (SELECT r.ctid FROM @@queue_ready r WHERE r.queue = q AND r.shard = f.shard AND r.number = f.number)
                FROM (SELECT * FROM @@queue_front(q, held) e WHERE e.number NOT IN (SELECT unnest(skip)) LIMIT most + 1024) f
                WHERE EXISTS (SELECT FROM @@queue_waits w WHERE w.queue = q AND w.ordering = f.ordering OFFSET 0)
            )) RETURNING t.*
        )
        INSERT INTO @@queue_aside SELECT o.*, 0, 0, NULL FROM old o;
    END IF;
END
$$;

-- The reads of a take, all as of one moment. A row without a body says that there is more.
--
-- It is a transaction of its own, and locks nothing: a client that stands still before it has read a long answer keeps that
-- transaction open, and must not keep its shards by that.
CREATE FUNCTION @@queue_take(q text, shards integer[], fences bigint[], skip bigint[], most bigint, most_bytes bigint)
RETURNS TABLE (number bigint, id bytea, body bytea, age bigint, failures bigint, postponed bigint, last_error bytea,
    ordering bigint, fence bigint)
LANGUAGE plpgsql STABLE @PLANS AS $$
DECLARE
    clock bigint := @@now();
    valid bigint[] := @@queue_fences(q);
    held integer[] := @@queue_held(q, shards, fences);
    more boolean := @@queue_has_delayed(q, held, clock);
    most_aside bigint := most;
    given bigint := 0;
    bytes bigint := 0;
BEGIN
    IF @@queue_has_aside(q, held, clock) THEN
        IF EXISTS (SELECT FROM @@queue_front(q, held)) THEN
            most_aside := (most + 1) / 2;
        END IF;
        FOR number, id, body, age, failures, postponed, last_error, ordering, fence IN
            SELECT a.number, a.id, a.body, clock - a.at, a.failures, a.postponed, a.last_error, a.ordering, valid[a.shard + 1]
            FROM (
                SELECT d.ordering FROM unnest(held) s, LATERAL (
                    SELECT t.ordering, t.until FROM @@queue_waits t
                    WHERE t.queue = q AND t.shard = s AND t.until >= 0 AND t.until <= clock
                    ORDER BY t.until LIMIT most_aside + cardinality(skip) + 1
                ) d ORDER BY d.until OFFSET 0
            ) w, LATERAL (
                SELECT * FROM @@queue_aside t WHERE t.queue = q AND t.ordering = w.ordering ORDER BY t.number LIMIT @RUN
            ) a WHERE a.number NOT IN (SELECT unnest(skip))
        LOOP
            IF given >= most_aside OR bytes >= most_bytes THEN
                more := true;
                EXIT;
            END IF;
            given := given + 1;
            bytes := bytes + octet_length(body);
            RETURN NEXT;
        END LOOP;
    END IF;
    RETURN QUERY
        SELECT f.number, f.id, CASE WHEN f.place <= most AND f.before < most_bytes AND NOT f.is_aside THEN f.body END,
            clock - f.at, 0::bigint, 0::bigint, NULL::bytea, f.ordering, valid[f.shard + 1]
        FROM (
            SELECT r.*, given + row_number() OVER so_far AS place,
                bytes + sum(octet_length(r.body)) OVER so_far - octet_length(r.body) AS before
            FROM (
                -- What has come since the move is kept back, and goes aside with the next.
                SELECT e.*, (SELECT true FROM @@queue_waits w WHERE w.queue = q LIMIT 1) IS NOT NULL
                    AND EXISTS (SELECT FROM @@queue_waits w WHERE w.queue = q AND w.ordering = e.ordering OFFSET 0) AS is_aside
                FROM @@queue_front(q, held) e WHERE e.number NOT IN (SELECT unnest(skip)) LIMIT most - given + 1
            ) r WINDOW so_far AS (ROWS UNBOUNDED PRECEDING)
        ) f;
    IF more THEN
        body := NULL;
        RETURN NEXT;
    END IF;
END
$$;

-- Applies verdicts: first those to wait, then all others. No entry has two of one kind. Answers with `queue_fences`.
CREATE FUNCTION @@queue_finish(
    q text,
    shards integer[],
    fences bigint[],
    orderings bigint[],
    numbers bigint[],
    -- With a delay it waits, with a reason it is buried, and with neither it is done.
    delays bigint[],
    reasons text[],
    failed bigint[],
    waited bigint[],
    errors bytea[]
) RETURNS bigint[] LANGUAGE plpgsql VOLATILE @PLANS AS $$
DECLARE
    clock bigint := @@now();
    valid bigint[];
    buried record;
BEGIN
    PERFORM @@queue_lock(q, @@queue_held(q, shards, fences));
    valid := @@queue_fences(q);
    IF 0 <= ANY (delays) THEN
        WITH asked AS MATERIALIZED (
            SELECT i.*,
                (SELECT r.ctid FROM @@queue_ready r WHERE r.queue = q AND r.shard = i.shard AND r.number = i.number) AS ready,
                (SELECT a.ctid FROM @@queue_aside a WHERE a.queue = q AND a.ordering = i.ordering AND a.number = i.number) AS aside
            FROM unnest(shards, fences, orderings, numbers, delays, failed, waited, errors)
                WITH ORDINALITY i (shard, fence, ordering, number, delay, failures, postponed, error, place)
            WHERE i.delay IS NOT NULL AND valid[i.shard + 1] = i.fence
        ), there AS MATERIALIZED (
            SELECT e.*, i.failures, i.postponed, i.error, i.delay, i.place FROM asked i, LATERAL (
                SELECT r.* FROM @@queue_ready r WHERE r.ctid = i.ready
                UNION ALL
                SELECT a.number, a.ordering, a.at, a.shard, a.noted, a.queue, a.id, a.body FROM @@queue_aside a WHERE a.ctid = i.aside
                OFFSET 0
            ) e
        ), old AS (
            DELETE FROM @@queue_ready t WHERE t.ctid = ANY (ARRAY(SELECT i.ready FROM asked i))
        ), aside AS (
            INSERT INTO @@queue_aside
            SELECT e.number, e.ordering, e.at, e.shard, e.noted, q, e.id, e.body, e.failures, e.postponed, e.error FROM there e
            ON CONFLICT (queue, ordering, number) DO UPDATE
                SET failures = excluded.failures, postponed = excluded.postponed, last_error = excluded.last_error
        )
        INSERT INTO @@queue_waits
        SELECT DISTINCT ON (e.ordering) e.ordering, clock + e.delay, e.shard, q FROM there e ORDER BY e.ordering, e.place DESC
        ON CONFLICT (queue, ordering) DO UPDATE SET until = excluded.until;
    END IF;
    IF cardinality(array_remove(reasons, NULL)) > 0 THEN
        FOR buried IN
            WITH dead AS (
                INSERT INTO @@queue_dead AS t
                SELECT i.number, e.ordering, e.at, i.shard, false, q, e.id, e.body, i.failures, i.postponed, i.error, i.reason
                FROM unnest(shards, fences, orderings, numbers, reasons, failed, waited, errors)
                    i (shard, fence, ordering, number, reason, failures, postponed, error),
                LATERAL (
                    SELECT r.ordering, r.at, r.id, r.body FROM @@queue_ready r
                    WHERE r.queue = q AND r.shard = i.shard AND r.number = i.number
                    UNION ALL
                    SELECT a.ordering, a.at, a.id, a.body FROM @@queue_aside a
                    WHERE a.queue = q AND a.ordering = i.ordering AND a.number = i.number
                    OFFSET 0
                ) e WHERE i.reason IS NOT NULL AND valid[i.shard + 1] = i.fence
                RETURNING t.reason, octet_length(t.body) AS len
            )
            SELECT d.reason, count(*) AS entries, sum(d.len) AS bytes FROM dead d GROUP BY d.reason
        LOOP
            PERFORM @@queue_add(q, buried.reason, buried.entries, buried.bytes);
        END LOOP;
    END IF;
    PERFORM @@queue_remove(q, array_agg(i.ordering), array_agg(i.number))
    FROM unnest(shards, fences, orderings, numbers, delays) i (shard, fence, ordering, number, delay)
    WHERE i.delay IS NULL AND valid[i.shard + 1] = i.fence HAVING count(*) > 0;
    RETURN valid;
END
$$;
