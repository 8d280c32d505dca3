-- Pools, in which any worker takes the next due entry. The members of the pool of queue `q` are rows of
-- `queue_holders` under the name `chr(1) || q`, which no queue can have.
--
-- The advisory lock -3 of a queue guards its reservations. Its holder waits for no other lock, nor for the disk.

-- One row per member. An unlogged table is in no publication, so existing subscriptions keep working.
CREATE UNLOGGED TABLE @@queue_reserved (
    queue text COLLATE "C" NOT NULL,
    worker bytea NOT NULL,
    numbers bigint[] NOT NULL,
    PRIMARY KEY (queue, worker)
) WITH (fillfactor = 10, toast_tuple_target = 4000, @VACUUM = 1000);

-- The table gets the owner and the privileges of `queue_holders`, so no role needs a new grant.
DECLARE
    command text;
BEGIN
    FOR command IN
        SELECT format('ALTER TABLE @@queue_reserved OWNER TO %s', c.relowner::regrole)
        FROM pg_class c WHERE c.oid = '@@queue_holders'::regclass
        UNION ALL
        SELECT format('GRANT %s ON @@queue_reserved TO %s', a.privilege_type,
            CASE a.grantee WHEN 0 THEN 'PUBLIC' ELSE a.grantee::regrole::text END)
        FROM pg_class c, aclexplode(c.relacl) a WHERE c.oid = '@@queue_holders'::regclass
    LOOP
        EXECUTE command;
    END LOOP;
END;

-- Joins, renews, or with a lease of zero leaves. It writes only when a quarter of the lease has passed.
CREATE FUNCTION @@queue_pool_join(known integer, who bytea, q text, lease bigint)
RETURNS TABLE (
    waiting bigint, bytes bigint, oldest bigint, reasons text[], letters bigint[], dead_bytes bigint, is_held boolean,
    needs_shards boolean
) LANGUAGE plpgsql VOLATILE @PLANS AS $$
DECLARE
    pool text := chr(1) || q;
    clock bigint := @@now();
    members bytea[];
BEGIN
    PERFORM @@queue_check(known);
    IF NOT EXISTS (
        SELECT FROM @@queue_holders h
        WHERE h.queue = pool AND h.holder = who AND h.until - clock BETWEEN lease - lease / 4 AND lease
    ) THEN
        PERFORM @@queue_begin();
        PERFORM set_config('synchronous_commit', 'off', true), pg_advisory_xact_lock(@@queue_key(q), -3);
        clock := @@now();
        DELETE FROM @@queue_holders h WHERE h.queue = pool AND (h.until <= clock OR h.holder = who AND lease = 0);
        members := ARRAY(SELECT h.holder FROM @@queue_holders h WHERE h.queue = pool);
        DELETE FROM @@queue_reserved r WHERE r.queue = q AND r.worker <> ALL (members);
        INSERT INTO @@queue_holders SELECT clock + lease, pool, who WHERE lease > 0
            ON CONFLICT (queue, holder) DO UPDATE SET until = excluded.until;
    END IF;
    RETURN QUERY
        WITH live AS (SELECT h.holder FROM @@queue_holders h WHERE h.queue = pool AND h.until > clock)
        SELECT s.waiting, s.bytes, s.oldest, s.reasons, s.letters, s.dead_bytes, EXISTS (SELECT FROM live),
            EXISTS (SELECT FROM @@queue_holders h WHERE h.queue = q AND h.until > clock AND h.holder NOT IN (TABLE live))
        FROM @@queue_state(q, '{}') s;
END
$$;

-- Whether the counts say that nothing waits. The tables of an empty queue can be full of deleted rows.
CREATE FUNCTION @@queue_pool_is_empty(q text) RETURNS boolean LANGUAGE plpgsql STABLE AS $$
BEGIN
    RETURN (SELECT coalesce(sum(c.entries), 0) = 0 FROM @@queue_counts c WHERE c.queue = q AND NOT c.dead);
END
$$;

-- Makes up to `most` due entries ready. One worker does so at a time, and it skips rows that others have locked.
CREATE FUNCTION @@queue_pool_move(q text, most bigint) RETURNS void LANGUAGE plpgsql VOLATILE @PLANS AS $$
DECLARE
    clock bigint := @@now();
    shards integer[] := '{0, 1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 15}';
    due tid[];
BEGIN
    IF most = 0 OR @@queue_pool_is_empty(q) OR NOT @@queue_has_delayed(q, shards, clock)
        OR NOT pg_try_advisory_xact_lock(@@queue_key(q), -4) THEN
        RETURN;
    END IF;
    PERFORM @@queue_begin();
    due := ARRAY(SELECT t.ctid FROM @@queue_delayed t WHERE t.ctid = ANY (ARRAY(
        SELECT d.spot FROM unnest(shards) s, LATERAL (
            SELECT e.ctid AS spot, e.at, e.number FROM @@queue_delayed e
            WHERE e.queue = q AND e.shard = s AND e.at <= clock ORDER BY e.at, e.number LIMIT most
        ) d ORDER BY d.at, d.number LIMIT most
    )) FOR UPDATE SKIP LOCKED);
    WITH old AS (DELETE FROM @@queue_delayed t WHERE t.ctid = ANY (due) RETURNING t.*)
    INSERT INTO @@queue_ready SELECT nextval('@@queue_numbers'), o.ordering, o.at, o.shard, o.noted, q, o.id, o.body
    FROM (SELECT * FROM old ORDER BY at, number OFFSET 0) o;
END
$$;

-- Ends the worker's reservations that are not in `skip`, and reserves the next entries. It returns no bodies, because
-- a client that pauses in the middle of a long response would keep the lock.
CREATE FUNCTION @@queue_pool_reserve(
    who bytea, q text, skip bigint[], most bigint, most_bytes bigint, OUT orderings bigint[], OUT taken bigint[], OUT more boolean
) LANGUAGE plpgsql VOLATILE @PLANS AS $$
DECLARE
    clock bigint := @@now();
    shards integer[] := '{0, 1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 15}';
    searches boolean := most > 0 AND NOT @@queue_pool_is_empty(q);
    own bigint[];
    retained bigint[];
    left_out bigint[];
    most_blocked bigint := most;
    bytes bigint := 0;
    candidate record;
BEGIN
    orderings := '{}';
    taken := '{}';
    more := false;
    IF NOT searches AND NOT EXISTS (SELECT FROM @@queue_reserved r WHERE r.queue = q AND r.worker = who AND r.numbers <> '{}') THEN
        RETURN;
    END IF;
    PERFORM @@queue_begin();
    PERFORM set_config('synchronous_commit', 'off', true), pg_advisory_xact_lock(@@queue_key(q), -3);
    IF searches THEN
        left_out := skip || ARRAY(
            SELECT unnest(r.numbers) FROM @@queue_reserved r WHERE r.queue = q AND r.worker <> who AND r.worker = ANY (ARRAY(
                SELECT h.holder FROM @@queue_holders h WHERE h.queue = chr(1) || q AND h.until > clock
            ))
        );
        IF @@queue_has_aside(q, shards, clock) THEN
            IF EXISTS (SELECT FROM @@queue_front(q, shards) e WHERE e.number NOT IN (SELECT unnest(left_out))) THEN
                most_blocked := (most + 1) / 2;
            END IF;
            FOR candidate IN
                SELECT a.number, a.ordering, octet_length(a.body) AS len FROM (
                    SELECT d.ordering FROM unnest(shards) s, LATERAL (
                        SELECT t.ordering, t.until FROM @@queue_waits t
                        WHERE t.queue = q AND t.shard = s AND t.until >= 0 AND t.until <= clock
                        ORDER BY t.until LIMIT most_blocked + cardinality(left_out) + 1
                    ) d ORDER BY d.until OFFSET 0
                ) w, LATERAL (
                    SELECT * FROM @@queue_aside t WHERE t.queue = q AND t.ordering = w.ordering ORDER BY t.number LIMIT @RUN
                ) a WHERE a.number NOT IN (SELECT unnest(left_out))
            LOOP
                more := cardinality(taken) >= most_blocked OR bytes >= most_bytes;
                EXIT WHEN more;
                orderings := array_append(orderings, candidate.ordering);
                taken := array_append(taken, candidate.number);
                bytes := bytes + candidate.len;
            END LOOP;
        END IF;
        FOR candidate IN
            SELECT e.number, e.ordering, octet_length(e.body) AS len FROM @@queue_front(q, shards) e
            WHERE e.number NOT IN (SELECT unnest(left_out)) LIMIT most + 1
        LOOP
            IF cardinality(taken) >= most OR bytes >= most_bytes THEN
                more := true;
                EXIT;
            END IF;
            orderings := array_append(orderings, candidate.ordering);
            taken := array_append(taken, candidate.number);
            bytes := bytes + candidate.len;
        END LOOP;
    END IF;
    own := coalesce((SELECT r.numbers FROM @@queue_reserved r WHERE r.queue = q AND r.worker = who), '{}');
    -- `IS TRUE` makes this a hash lookup instead of a join.
    retained := ARRAY(SELECT n FROM unnest(own) n WHERE (n IN (SELECT unnest(skip))) IS TRUE) || taken;
    IF retained <> own THEN
        INSERT INTO @@queue_reserved VALUES (q, who, retained) ON CONFLICT (queue, worker) DO UPDATE SET numbers = retained;
    END IF;
END
$$;

-- Returns those of these entries that are ready or blocked, with the columns of `queue_take`.
CREATE FUNCTION @@queue_pool_read(q text, orderings bigint[], numbers bigint[])
RETURNS TABLE (number bigint, id bytea, body bytea, age bigint, failures bigint, postponed bigint, last_error bytea,
    ordering bigint, fence bigint)
LANGUAGE plpgsql STABLE @PLANS AS $$
DECLARE
    clock bigint := @@now();
BEGIN
    RETURN QUERY SELECT i.number, e.*, i.ordering, 0::bigint FROM unnest(orderings, numbers) i (ordering, number), LATERAL (
        SELECT r.id, r.body, clock - r.at, 0::bigint, 0::bigint, NULL::bytea FROM @@queue_ready r
        WHERE r.queue = q AND r.shard = (i.ordering & 15)::integer AND r.number = i.number
        UNION ALL
        SELECT a.id, a.body, clock - a.at, a.failures, a.postponed, a.last_error FROM @@queue_aside a
        WHERE a.queue = q AND a.ordering = i.ordering AND a.number = i.number
        LIMIT 1
    ) e;
END
$$;

-- Works like `queue_finish` without fencing tokens, and takes the same locks in the same order.
CREATE FUNCTION @@queue_pool_finish(
    q text, orderings bigint[], numbers bigint[], delays bigint[], reasons text[], failed bigint[], waited bigint[], errors bytea[]
) RETURNS void LANGUAGE plpgsql VOLATILE @PLANS AS $$
DECLARE
    e @@queue_ready;
BEGIN
    PERFORM @@queue_lock(q, ARRAY(SELECT DISTINCT (o & 15)::integer FROM unnest(orderings) o ORDER BY 1));
    FOR n IN 1 .. cardinality(numbers) LOOP
        SELECT r.* INTO e FROM @@queue_ready r
        WHERE r.queue = q AND r.shard = (orderings[n] & 15)::integer AND r.number = numbers[n]
        UNION ALL
        SELECT a.number, a.ordering, a.at, a.shard, a.noted, a.queue, a.id, a.body FROM @@queue_aside a
        WHERE a.queue = q AND a.ordering = orderings[n] AND a.number = numbers[n];
        CONTINUE WHEN NOT FOUND;
        IF delays[n] IS NOT NULL THEN
            INSERT INTO @@queue_aside SELECT (e).*, failed[n], waited[n], errors[n]
                ON CONFLICT (queue, ordering, number) DO UPDATE SET failures = failed[n], postponed = waited[n], last_error = errors[n];
            INSERT INTO @@queue_waits VALUES (e.ordering, @@now() + delays[n], e.shard, q)
                ON CONFLICT (queue, ordering) DO UPDATE SET until = excluded.until;
            DELETE FROM @@queue_ready r WHERE r.queue = q AND r.shard = e.shard AND r.number = e.number;
            CONTINUE;
        END IF;
        IF reasons[n] IS NOT NULL THEN
            e.noted := false;
            INSERT INTO @@queue_dead SELECT (e).*, failed[n], waited[n], errors[n], reasons[n];
            PERFORM @@queue_add(q, reasons[n], 1, octet_length(e.body));
        END IF;
        PERFORM @@queue_remove(q, ARRAY[e.ordering], ARRAY[e.number]);
    END LOOP;
END
$$;

-- Ends the reservations of these entries, whichever worker has them.
CREATE FUNCTION @@queue_pool_unreserve(q text, ended bigint[]) RETURNS void LANGUAGE plpgsql VOLATILE @PLANS AS $$
BEGIN
    PERFORM @@queue_begin();
    PERFORM set_config('synchronous_commit', 'off', true), pg_advisory_xact_lock(@@queue_key(q), -3);
    UPDATE @@queue_reserved r SET numbers = ARRAY(SELECT n FROM unnest(r.numbers) n WHERE n <> ALL (ended))
    WHERE r.queue = q AND r.numbers && ended;
END
$$;
