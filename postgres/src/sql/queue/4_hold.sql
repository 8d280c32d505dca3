-- Leases, counts and lists.

-- The counts of a queue, and whether a take of the shards `held` would find anything.
CREATE FUNCTION @@queue_state(
    q text, held integer[],
    OUT waiting bigint, OUT bytes bigint, OUT oldest bigint, OUT reasons text[], OUT letters bigint[], OUT dead_bytes bigint,
    OUT due boolean
) LANGUAGE plpgsql VOLATILE AS $$
DECLARE
    clock bigint := @@now();
    parts bigint;
BEGIN
    SELECT coalesce(sum(s.entries) FILTER (WHERE NOT s.dead), 0), coalesce(sum(s.bytes) FILTER (WHERE NOT s.dead), 0),
        coalesce(array_agg(s.reason) FILTER (WHERE s.dead AND s.entries > 0), '{}'),
        coalesce(array_agg(s.entries) FILTER (WHERE s.dead AND s.entries > 0), '{}'),
        coalesce(sum(s.bytes) FILTER (WHERE s.dead), 0), sum(s.resting)
    INTO waiting, bytes, reasons, letters, dead_bytes, parts FROM (
        SELECT c.dead, c.reason, sum(c.entries) AS entries, sum(c.bytes) AS bytes,
            count(*) FILTER (WHERE c.writer <> 0 AND c.at < clock - 10000000) AS resting
        FROM @@queue_counts c WHERE c.queue = q GROUP BY c.dead, c.reason
    ) s;
    due := false;
    -- An empty queue is not looked at: it can be full of rows that were removed.
    IF waiting > 0 THEN
        SELECT clock - least(min(r.at), (SELECT a.at FROM @@queue_aside a WHERE a.queue = q AND a.at >= 0 ORDER BY a.at LIMIT 1)),
            coalesce(bool_or(s = ANY (held)), false)
        INTO oldest, due FROM generate_series(0, 15) s,
            LATERAL (SELECT t.at FROM @@queue_ready t WHERE t.queue = q AND t.shard = s ORDER BY t.number LIMIT 1) r;
        due := due OR @@queue_has_delayed(q, held, clock) OR @@queue_has_aside(q, held, clock);
    END IF;
    -- Connections come and go, and each leaves rows. It waits for nobody.
    IF parts > 32 AND pg_try_advisory_xact_lock(@@queue_key(q), -2) THEN
        WITH old AS (
            DELETE FROM @@queue_counts t WHERE t.ctid = ANY (ARRAY(
                SELECT c.ctid FROM @@queue_counts c WHERE c.queue = q AND c.writer <> 0 AND c.at < clock - 10000000
                FOR UPDATE SKIP LOCKED
            )) RETURNING t.*
        )
        INSERT INTO @@queue_counts AS c
        SELECT sum(o.entries), sum(o.bytes), 0, 0, o.dead, q, o.reason FROM old o GROUP BY o.dead, o.reason
        ON CONFLICT (queue, writer, dead, reason) DO UPDATE
            SET entries = c.entries + excluded.entries, bytes = c.bytes + excluded.bytes;
    END IF;
END
$$;

CREATE FUNCTION @@queue_look(known integer)
RETURNS TABLE (waiting bigint, bytes bigint, oldest bigint, reasons text[], letters bigint[], dead_bytes bigint, name text, is_held boolean)
LANGUAGE plpgsql VOLATILE @PLANS AS $$
BEGIN
    PERFORM @@queue_check(known);
    RETURN QUERY
        SELECT s.waiting, s.bytes, s.oldest, s.reasons, s.letters, s.dead_bytes, n.queue,
            EXISTS (SELECT FROM @@queue_holders h WHERE h.queue = n.queue AND h.until > @@now())
        FROM (SELECT DISTINCT c.queue FROM @@queue_counts c) n, @@queue_state(n.queue, '{}') s
        WHERE s.waiting > 0 OR cardinality(s.reasons) > 0;
END
$$;

-- One row for each queue, with its `place` in the call. It locks and writes only where a lease is to be renewed or taken.
CREATE FUNCTION @@queue_hold(known integer, who bytea, queues text[], leases bigint[])
RETURNS TABLE (
    waiting bigint, bytes bigint, oldest bigint, reasons text[], letters bigint[], dead_bytes bigint, due boolean,
    held integer[], fences bigint[], lefts bigint[], share bigint, place bigint
) LANGUAGE plpgsql VOLATILE @PLANS AS $$
DECLARE
    q text;
    lease bigint;
    clock bigint;
    soonest bigint;
    free integer[];
    one integer;
    room bigint;
BEGIN
    PERFORM @@queue_check(known);
    FOR q, lease, place IN SELECT * FROM unnest(queues, leases) WITH ORDINALITY ORDER BY 1 LOOP
        FOR pass IN 1 .. 3 LOOP
            -- Twice it looks: first without the lock, then with it. After a write, a third time.
            clock := CASE WHEN pass < 3 THEN @@now() ELSE clock END;
            SELECT (16 + count(*) FILTER (WHERE h.holder <> who AND h.until > clock))
                    / (1 + count(*) FILTER (WHERE h.holder <> who AND h.until > clock)),
                coalesce(min(h.until) FILTER (WHERE h.holder = who), 0)
            INTO share, soonest FROM @@queue_holders h WHERE h.queue = q;
            SELECT coalesce(array_agg(s.shard) FILTER (WHERE s.holder = who), '{}'),
                coalesce(array_agg(s.fence) FILTER (WHERE s.holder = who), '{}'),
                coalesce(array_agg(least(s.until - clock, lease)) FILTER (WHERE s.holder = who), '{}'),
                array_agg(s.shard) FILTER (WHERE s.holder IS NULL OR s.holder <> who AND s.until <= clock),
                least(soonest, min(s.until) FILTER (WHERE s.holder = who))
            INTO held, fences, lefts, free, soonest FROM (SELECT * FROM @@queue_shards t WHERE t.queue = q ORDER BY t.shard) s;
            room := share - cardinality(held);
            EXIT WHEN pass = 3 OR (soonest - clock) * 4 >= lease * 3 AND (room <= 0 OR free IS NULL);
            IF pass = 1 THEN
                PERFORM @@queue_begin();
                PERFORM pg_advisory_xact_lock(@@queue_key(q), -1);
                INSERT INTO @@queue_shards SELECT 0, 0, s, q, NULL FROM generate_series(0, 15) s ON CONFLICT DO NOTHING;
                CONTINUE;
            END IF;
            IF (soonest - clock) * 4 < lease * 3 THEN
                DELETE FROM @@queue_holders h WHERE h.queue = q AND h.until <= clock;
                INSERT INTO @@queue_holders VALUES (clock + lease, q, who)
                    ON CONFLICT (queue, holder) DO UPDATE SET until = excluded.until;
                UPDATE @@queue_shards s SET until = clock + lease WHERE s.queue = q AND s.holder = who;
            END IF;
            FOREACH one IN ARRAY coalesce(free, '{}') LOOP
                EXIT WHEN room <= 0;
                -- Where a `finish` under the old fence is still at it, the next call takes it.
                CONTINUE WHEN NOT pg_try_advisory_xact_lock(@@queue_key(q), one);
                UPDATE @@queue_shards s SET holder = who, until = clock + lease, fence = greatest(s.fence + 1, clock)
                WHERE s.queue = q AND s.shard = one;
                room := room - 1;
            END LOOP;
        END LOOP;
        SELECT * INTO waiting, bytes, oldest, reasons, letters, dead_bytes, due FROM @@queue_state(q, held);
        RETURN NEXT;
    END LOOP;
END
$$;

-- Without `shards` it frees all, and the holder leaves.
CREATE FUNCTION @@queue_release(who bytea, q text, shards integer[]) RETURNS void LANGUAGE plpgsql VOLATILE @PLANS AS $$
BEGIN
    PERFORM @@queue_begin();
    PERFORM pg_advisory_xact_lock(@@queue_key(q), -1);
    UPDATE @@queue_shards s SET holder = NULL WHERE s.queue = q AND s.holder = who AND (shards IS NULL OR s.shard = ANY (shards));
    DELETE FROM @@queue_holders h WHERE h.queue = q AND h.holder = who AND shards IS NULL;
END
$$;

-- A page behind `after`: a table, and a place in its index. The tables are 0 delayed, 1 ready, 2 aside, which is the way
-- that entries move, so none is missed; or 3 dead. A row without a body says that there is more.
CREATE FUNCTION @@queue_list(q text, after bigint[], most bigint, most_bytes bigint)
RETURNS TABLE (number bigint, id bytea, body bytea, age bigint, failures bigint, postponed bigint, last_error bytea,
    reason text, spot bigint[])
LANGUAGE plpgsql STABLE @PLANS AS $$
DECLARE
    clock bigint := @@now();
    part bigint := after[1];
    -- Where a table begins that is not the first.
    low bigint := -9223372036854775807 - 1;
    given bigint := 0;
    bytes bigint := 0;
BEGIN
    FOR number, id, body, age, failures, postponed, last_error, reason, spot IN
        (SELECT t.number, t.id, t.body, clock - t.at, 0::bigint, 0::bigint, NULL::bytea, NULL::text, ARRAY[0, t.shard, t.at, t.number]
        FROM @@queue_delayed t WHERE part = 0 AND t.queue = q AND (t.shard, t.at, t.number) > (after[2], after[3], after[4])
        ORDER BY t.shard, t.at, t.number)
        UNION ALL
        (SELECT t.number, t.id, t.body, clock - t.at, 0, 0, NULL, NULL, ARRAY[1, t.shard, 0, t.number]
        FROM @@queue_ready t WHERE part <= 1 AND t.queue = q
            AND (t.shard, t.number) > (CASE part WHEN 1 THEN after[2] ELSE low END, CASE part WHEN 1 THEN after[4] ELSE low END)
        ORDER BY t.shard, t.number)
        UNION ALL
        (SELECT t.number, t.id, t.body, clock - t.at, t.failures, t.postponed, t.last_error, NULL, ARRAY[2, t.ordering, 0, t.number]
        FROM @@queue_aside t WHERE part <= 2 AND t.queue = q
            AND (t.ordering, t.number) > (CASE part WHEN 2 THEN after[2] ELSE low END, CASE part WHEN 2 THEN after[4] ELSE low END)
        ORDER BY t.ordering, t.number)
        UNION ALL
        (SELECT t.number, t.id, t.body, clock - t.at, t.failures, t.postponed, t.last_error, t.reason, ARRAY[3, 0, 0, t.number]
        FROM @@queue_dead t WHERE part = 3 AND t.queue = q AND t.number > after[4] ORDER BY t.number)
    LOOP
        IF given >= most OR bytes >= most_bytes THEN
            body := NULL;
            RETURN NEXT;
            RETURN;
        END IF;
        given := given + 1;
        bytes := bytes + octet_length(body);
        RETURN NEXT;
    END LOOP;
END
$$;
