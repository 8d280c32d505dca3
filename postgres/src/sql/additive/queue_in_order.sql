-- Pools that keep the order of each key. Like an outcome, these functions take shared locks on shards, then lock ready
-- entries by `ctid`, and then rows of `queue_waits` by key.
--
-- A key that is blocked only by its own backlog has half of its time in `until`. Such keys are due for every release, and
-- have their own range of the index, so that due retries can't hide them.

CREATE FUNCTION @@queue_shards_of(orderings bigint[]) RETURNS integer[] LANGUAGE plpgsql IMMUTABLE AS $$
BEGIN
    RETURN ARRAY(SELECT DISTINCT (o & 15)::integer FROM unnest(orderings) o ORDER BY 1);
END
$$;

-- The blocked keys that are due between two times, soonest first. Like `queue_front`, it merges one scan per shard.
EXECUTE format(
    'CREATE FUNCTION @@queue_keys_due(q text, earliest bigint, latest bigint) RETURNS SETOF @@queue_waits LANGUAGE sql STABLE AS %L',
    (SELECT 'SELECT * FROM (' || string_agg(format(
        '(SELECT * FROM @@queue_waits t WHERE t.queue = q AND t.shard = %s AND t.until >= 0
            AND t.until BETWEEN earliest AND latest ORDER BY t.until)', s
    ), ' UNION ALL ') || ') w ORDER BY w.until OFFSET 0' FROM generate_series(0, 15) s)
);

-- Blocks those of these keys that are not blocked yet, and locks them all. An outcome that removes a key's last entry
-- therefore either has unblocked the key before, or sees the entries that the caller adds.
CREATE FUNCTION @@queue_block_keys(q text, orderings bigint[], untils bigint[]) RETURNS void LANGUAGE plpgsql VOLATILE AS $$
BEGIN
    PERFORM pg_advisory_xact_lock_shared(@@queue_key(q), s) FROM unnest(@@queue_shards_of(orderings)) s;
    INSERT INTO @@queue_waits AS w
    SELECT i.ordering, i.until, i.ordering & 15, q FROM unnest(orderings, untils) i (ordering, until) ORDER BY i.ordering
    ON CONFLICT (queue, ordering) DO UPDATE SET until = w.until WHERE false;
END
$$;

-- Among the first `most` ready entries, blocks those whose key is blocked or has several of them. It gives up if a lock
-- is not available soon, so that a paused worker does not make takes fail.
CREATE FUNCTION @@queue_order_move(q text, most bigint) RETURNS void LANGUAGE plpgsql VOLATILE @PLANS AS $$
DECLARE
    shards integer[] := '{0, 1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 15}';
    orderings bigint[];
    numbers bigint[];
    untils bigint[];
BEGIN
    PERFORM @@queue_begin();
    -- Entries keep their numbers, so a move that is lost in a crash is simply repeated.
    PERFORM set_config('synchronous_commit', 'off', true), set_config('lock_timeout', '250ms', true);
    PERFORM pg_advisory_xact_lock(@@queue_key(q), -5);
    SELECT array_agg(f.ordering), array_agg(f.number) INTO orderings, numbers FROM (
        SELECT e.*, count(*) OVER (PARTITION BY e.ordering) AS of_key
        FROM (SELECT r.ordering, r.number FROM @@queue_front(q, shards) r LIMIT most) e
    ) f WHERE f.of_key > 1 OR EXISTS (SELECT FROM @@queue_waits w WHERE w.queue = q AND w.ordering = f.ordering OFFSET 0);
    PERFORM pg_advisory_xact_lock_shared(@@queue_key(q), s) FROM unnest(@@queue_shards_of(orderings)) s;
    WITH old AS (
        DELETE FROM @@queue_ready t WHERE t.ctid = ANY (ARRAY(
            SELECT (SELECT r.ctid FROM @@queue_ready r
                WHERE r.queue = q AND r.shard = (i.ordering & 15)::integer AND r.number = i.number)
            FROM unnest(orderings, numbers) i (ordering, number)
        )) RETURNING t.*
    ), new AS (
        INSERT INTO @@queue_aside AS a SELECT o.*, 0, 0, NULL FROM old o RETURNING a.ordering, a.at
    )
    SELECT array_agg(k.ordering), array_agg(k.until) INTO orderings, untils
    FROM (SELECT n.ordering, least(min(n.at), (SELECT @@now())) / 2 AS until FROM new n GROUP BY n.ordering) k;
    PERFORM @@queue_block_keys(q, orderings, untils);
EXCEPTION WHEN lock_not_available THEN
    RETURN;
END
$$;

-- Chooses the next runs from one snapshot. `to_move` is set if `queue_order_move` has work, and is its argument.
-- `backlogs` lists the chosen keys that have several entries and no retry.
--
-- No entry is chosen while another of its key is left out, even a later one, because a transaction that commits late
-- can add an entry in front of one that is running.
CREATE FUNCTION @@queue_order_choose(
    q text, left_out bigint[], most bigint, most_bytes bigint, has_moved boolean,
    OUT orderings bigint[], OUT taken bigint[], OUT more boolean, OUT to_move bigint, OUT backlogs bigint[]
) LANGUAGE plpgsql STABLE @PLANS AS $$
DECLARE
    clock bigint := @@now();
    shards integer[] := '{0, 1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 15}';
    any_blocked boolean := EXISTS (SELECT FROM @@queue_waits w WHERE w.queue = q);
    depth bigint := cardinality(left_out) + most + 1;
    front record;
    ready record;
    run record;
    most_blocked bigint;
    backlog_is_last boolean := random() < 0.5;
    runs bigint := 0;
    bytes bigint := 0;
    n integer;
BEGIN
    orderings := '{}';
    taken := '{}';
    FOR pass IN 1 .. 2 LOOP
        SELECT array_agg(e.ordering) AS orderings, array_agg(e.number) AS numbers, array_agg(e.len) AS lens INTO front
        FROM (SELECT r.ordering, r.number, octet_length(r.body) AS len FROM @@queue_front(q, shards) r LIMIT depth) e;
        -- After a late commit, running entries can be further back.
        EXIT WHEN pass = 2 OR (front.numbers[depth] < ANY (left_out)) IS NOT TRUE;
        depth := depth + 1024;
    END LOOP;
    more := front.numbers[depth] IS NOT NULL;
    SELECT array_agg(k.position ORDER BY k.position) FILTER (WHERE NOT k.is_left_out AND NOT k.is_blocked) AS positions,
        bool_or(k.entries > 1 OR k.is_blocked) AS must_move
    INTO ready FROM (
        SELECT min(i.position) AS position, count(*) AS entries, bool_or(i.number IN (SELECT unnest(left_out))) AS is_left_out,
            any_blocked AND EXISTS (SELECT FROM @@queue_waits w WHERE w.queue = q AND w.ordering = i.ordering OFFSET 0) AS is_blocked
        FROM unnest(front.orderings, front.numbers) WITH ORDINALITY i (ordering, number, position) GROUP BY i.ordering
    ) k;
    IF ready.must_move AND NOT has_moved THEN
        to_move := depth + 1024;
        RETURN;
    END IF;
    IF any_blocked AND @@queue_has_aside(q, shards, clock) THEN
        -- An odd run goes to either side by chance, so that a limit of one starves neither.
        most_blocked := CASE WHEN ready.positions IS NULL THEN most ELSE (most + (random() < 0.5)::integer) / 2 END;
        FOR run IN
            SELECT k.* FROM (
                VALUES (0, clock / 4 * 3, backlog_is_last), (clock / 4 * 3 + 1, clock, NOT backlog_is_last)
            ) kind (earliest, latest, is_last), LATERAL (
                SELECT w.ordering, a.*, row_number() OVER (ROWS UNBOUNDED PRECEDING) AS turn
                FROM @@queue_keys_due(q, kind.earliest, kind.latest) w, LATERAL (
                    SELECT array_agg(e.number) AS numbers, array_agg(octet_length(e.body)) AS lens,
                        (array_agg(e.failures > 0 OR e.postponed > 0 OR e.last_error IS NOT NULL))[1] AS has_history,
                        bool_or(e.number IN (SELECT unnest(left_out))) AS is_left_out
                    FROM (SELECT * FROM @@queue_aside t WHERE t.queue = q AND t.ordering = w.ordering ORDER BY t.number LIMIT 2 * @RUN) e
                ) a WHERE NOT a.is_left_out AND (front.numbers[array_position(front.orderings, w.ordering)] < a.numbers[1]) IS NOT TRUE
                LIMIT most_blocked + 1
            ) k ORDER BY k.turn, kind.is_last
        LOOP
            -- The numbers must fit into the socket's buffer, because the pool is locked until they are sent.
            IF runs >= most_blocked OR bytes >= most_bytes OR cardinality(taken) >= 1024 THEN
                more := true;
                EXIT;
            END IF;
            runs := runs + 1;
            IF cardinality(run.numbers) > 1 AND NOT run.has_history THEN
                backlogs := array_append(backlogs, run.ordering);
            END IF;
            FOR entry IN 1 .. least(cardinality(run.numbers), @RUN) LOOP
                orderings := array_append(orderings, run.ordering);
                taken := array_append(taken, run.numbers[entry]);
                bytes := bytes + run.lens[entry];
                EXIT WHEN run.has_history OR bytes >= most_bytes;
            END LOOP;
        END LOOP;
    END IF;
    FOREACH n IN ARRAY coalesce(ready.positions, '{}') LOOP
        IF runs >= most OR bytes >= most_bytes THEN
            more := true;
            EXIT;
        END IF;
        runs := runs + 1;
        orderings := array_append(orderings, front.orderings[n]);
        taken := array_append(taken, front.numbers[n]);
        bytes := bytes + front.lens[n];
    END LOOP;
END
$$;

-- Works like `queue_pool_reserve` for runs. If it returns `to_move`, it has changed nothing: call `queue_order_move`, and
-- then this function again with `has_moved`.
CREATE FUNCTION @@queue_order_reserve(
    who bytea, q text, skip bigint[], most bigint, most_bytes bigint, has_moved boolean,
    OUT orderings bigint[], OUT taken bigint[], OUT more boolean, OUT to_move bigint
) LANGUAGE plpgsql VOLATILE @PLANS AS $$
DECLARE
    clock bigint := @@now();
    left_out bigint[];
    backlogs bigint[];
    own bigint[];
    retained bigint[];
BEGIN
    IF most = 0 OR @@queue_pool_is_empty(q) THEN
        SELECT * INTO orderings, taken, more FROM @@queue_pool_reserve(who, q, skip, 0, 0);
        RETURN;
    END IF;
    PERFORM @@queue_begin();
    PERFORM set_config('synchronous_commit', 'off', true), pg_advisory_xact_lock(@@queue_key(q), -3);
    left_out := skip || ARRAY(
        SELECT unnest(r.numbers) FROM @@queue_reserved r WHERE r.queue = q AND r.worker <> who AND r.worker = ANY (ARRAY(
            SELECT h.holder FROM @@queue_holders h WHERE h.queue = chr(1) || q AND h.until > clock
        ))
    );
    SELECT * INTO orderings, taken, more, to_move, backlogs FROM @@queue_order_choose(q, left_out, most, most_bytes, has_moved);
    IF to_move IS NOT NULL THEN
        RETURN;
    END IF;
    -- Backlogs take turns. A retry keeps its place, so that its successors follow as soon as it succeeds.
    IF backlogs IS NOT NULL THEN
        UPDATE @@queue_waits t SET until = clock / 2 WHERE t.ctid = ANY (ARRAY(
            SELECT w.spot FROM unnest(backlogs) k, LATERAL (
                SELECT e.ctid AS spot, e.until FROM @@queue_waits e WHERE e.queue = q AND e.ordering = k OFFSET 0 FOR UPDATE SKIP LOCKED
            ) w WHERE w.until < clock
        ));
    END IF;
    own := coalesce((SELECT r.numbers FROM @@queue_reserved r WHERE r.queue = q AND r.worker = who), '{}');
    retained := ARRAY(SELECT n FROM unnest(own) n WHERE (n IN (SELECT unnest(skip))) IS TRUE) || taken;
    IF retained <> own THEN
        INSERT INTO @@queue_reserved VALUES (q, who, retained) ON CONFLICT (queue, worker) DO UPDATE SET numbers = retained;
    END IF;
END
$$;

CREATE FUNCTION @@queue_order_keys(q text, lowest bigint, most bigint) RETURNS bigint[] LANGUAGE plpgsql STABLE @PLANS AS $$
BEGIN
    RETURN ARRAY(SELECT w.ordering FROM @@queue_waits w WHERE w.queue = q AND w.ordering >= lowest ORDER BY w.ordering LIMIT most);
END
$$;

-- Counts up to `most` blocked keys. Beyond that, it extrapolates from the range of hashes that those cover.
CREATE FUNCTION @@queue_order_count(q text, most bigint) RETURNS bigint LANGUAGE plpgsql STABLE @PLANS AS $$
BEGIN
    RETURN (
        SELECT CASE WHEN count(*) <= most THEN count(*) ELSE least(
            count(*) * 2 ^ 64 / (max(k.ordering)::numeric - min(k.ordering)),
            (SELECT sum(c.entries) FROM @@queue_counts c WHERE c.queue = q AND NOT c.dead)
        ) END FROM (SELECT w.ordering FROM @@queue_waits w WHERE w.queue = q ORDER BY w.ordering LIMIT most + 1) k
    );
END
$$;

CREATE FUNCTION @@queue_is_postponed(q text, hash bigint) RETURNS boolean LANGUAGE plpgsql STABLE AS $$
BEGIN
    RETURN (SELECT a.postponed > 0 FROM @@queue_aside a WHERE a.queue = q AND a.ordering = hash ORDER BY a.number LIMIT 1);
END
$$;

-- Makes these keys due, and returns how many were not.
CREATE FUNCTION @@queue_order_wake(q text, orderings bigint[], with_postponed boolean) RETURNS bigint
LANGUAGE plpgsql VOLATILE @PLANS AS $$
DECLARE
    clock bigint;
    hash bigint;
    woken bigint := 0;
BEGIN
    PERFORM @@queue_begin();
    PERFORM pg_advisory_xact_lock_shared(@@queue_key(q), s) FROM unnest(@@queue_shards_of(orderings)) s;
    clock := @@now();
    FOR hash IN SELECT unnest(orderings) ORDER BY 1 LOOP
        CONTINUE WHEN NOT with_postponed AND @@queue_is_postponed(q, hash);
        UPDATE @@queue_waits w SET until = clock WHERE w.queue = q AND w.ordering = hash AND w.until > clock;
        woken := woken + FOUND::integer;
    END LOOP;
    RETURN woken;
END
$$;

-- Wakes up to `most` keys that are due at `earliest` or later. If there may be more, `resume` is the next `earliest`.
CREATE FUNCTION @@queue_order_wake_soonest(q text, earliest bigint, most bigint, OUT woken bigint, OUT resume bigint)
LANGUAGE plpgsql VOLATILE @PLANS AS $$
DECLARE
    orderings bigint[];
BEGIN
    earliest := greatest(earliest, @@now() + 1);
    SELECT array_agg(k.ordering), CASE count(*) WHEN most THEN max(k.until) END INTO orderings, resume FROM (
        SELECT * FROM (SELECT * FROM @@queue_keys_due(q, earliest, 9223372036854775807) LIMIT most + 10000) w
        WHERE NOT @@queue_is_postponed(q, w.ordering) LIMIT most
    ) k;
    woken := CASE WHEN orderings IS NULL THEN 0 ELSE @@queue_order_wake(q, orderings, false) END;
END
$$;

-- Works like `queue_amend`, but `hash` is only a hint, and the entries behind a key's first entry become due.
CREATE FUNCTION @@queue_order_amend(record_key bytea, q text, entry bytea, hash bigint, span bigint, reason bytea, until_outcome bigint)
RETURNS boolean LANGUAGE plpgsql VOLATILE @PLANS AS $$
DECLARE
    was_first boolean;
BEGIN
    FOR pass IN 1 .. 2 LOOP
        was_first := (SELECT a.id = entry FROM @@queue_aside a WHERE a.queue = q AND a.ordering = hash ORDER BY a.number LIMIT 1);
        IF @@queue_amend(record_key, q, entry, hash, span, reason, until_outcome) THEN
            PERFORM @@queue_order_wake(q, ARRAY[hash], true) WHERE was_first;
            RETURN true;
        END IF;
        EXIT WHEN pass = 2 OR NOT EXISTS (SELECT FROM @@queue_notes n WHERE n.id = entry)
            OR NOT EXISTS (SELECT FROM @@records t WHERE t.key = record_key AND t.state = 2);
        -- This reads the queue, because an index by ID would slow down every job.
        SELECT t.ordering INTO hash FROM @@queue_ready t WHERE t.queue = q AND t.id = entry
        UNION ALL SELECT t.ordering FROM @@queue_aside t WHERE t.queue = q AND t.id = entry
        UNION ALL SELECT t.ordering FROM @@queue_delayed t WHERE t.queue = q AND t.id = entry
        LIMIT 1;
        EXIT WHEN NOT FOUND;
    END LOOP;
    RETURN false;
END
$$;
