-- What goes into a queue, and what leaves it with an outcome.

-- Removes entries, whose shards the caller has locked.
CREATE FUNCTION @@queue_remove(q text, orderings bigint[], numbers bigint[]) RETURNS void LANGUAGE plpgsql VOLATILE @PLANS AS $$
DECLARE
    removed bigint;
    bytes bigint;
    notes bytea[];
    keys bigint[];
BEGIN
    WITH old AS (
        DELETE FROM @@queue_ready t WHERE t.ctid = ANY (ARRAY(
            SELECT (SELECT r.ctid FROM @@queue_ready r
                WHERE r.queue = q AND r.shard = (i.ordering & 15)::integer AND r.number = i.number)
            FROM unnest(orderings, numbers) i (ordering, number)
        )) RETURNING octet_length(t.body) AS len, t.noted, t.id
    )
    SELECT count(*), coalesce(sum(o.len), 0), array_agg(o.id) FILTER (WHERE o.noted) INTO removed, bytes, notes FROM old o;
    IF removed < cardinality(numbers) THEN
        WITH old AS (
            DELETE FROM @@queue_aside t WHERE t.ctid = ANY (ARRAY(
                SELECT (SELECT a.ctid FROM @@queue_aside a WHERE a.queue = q AND a.ordering = i.ordering AND a.number = i.number)
                FROM unnest(orderings, numbers) i (ordering, number)
            )) RETURNING octet_length(t.body) AS len, t.noted, t.id, t.ordering
        )
        SELECT removed + count(*), bytes + coalesce(sum(o.len), 0), notes || array_agg(o.id) FILTER (WHERE o.noted),
            array_agg(DISTINCT o.ordering ORDER BY o.ordering)
        INTO removed, bytes, notes, keys FROM old o;
    END IF;
    IF keys IS NOT NULL THEN
        -- Locked before the look: of two outcomes that remove a key's last entries, one must see that none is left.
        PERFORM FROM unnest(keys) k (ordering),
            LATERAL (SELECT FROM @@queue_waits w WHERE w.queue = q AND w.ordering = k.ordering OFFSET 0 FOR UPDATE) w;
        DELETE FROM @@queue_waits t WHERE t.ctid = ANY (ARRAY(
            SELECT (SELECT w.ctid FROM @@queue_waits w WHERE w.queue = q AND w.ordering = k.ordering)
            FROM unnest(keys) k (ordering)
            WHERE NOT EXISTS (SELECT FROM @@queue_aside a WHERE a.queue = q AND a.ordering = k.ordering OFFSET 0)
        ));
    END IF;
    IF notes IS NOT NULL THEN
        DELETE FROM @@queue_notes n WHERE n.id = ANY (notes);
    END IF;
    IF removed > 0 THEN
        PERFORM @@queue_add(q, NULL, -removed, -bytes);
    END IF;
END
$$;

-- Stores entries in their order, and removes those that are done. Each has an owner, which is its place in `applied`: only
-- where that is true does anything happen. It reads no table unless something is done, so it needs no settings.
CREATE FUNCTION @@queue_attach(
    queues text[],
    ids bytea[],
    orderings bigint[],
    delays bigint[],
    bodies bytea[],
    owners integer[],
    done_queues text[],
    done_orderings bigint[],
    done_numbers bigint[],
    done_owners integer[],
    applied boolean[],
    with_notes boolean DEFAULT false
) RETURNS boolean LANGUAGE plpgsql VOLATILE AS $$
DECLARE
    clock bigint := @@now();
    done record;
BEGIN
    IF cardinality(done_numbers) > 0 THEN
        PERFORM @@queue_begin();
        FOR done IN
            SELECT i.queue, array_agg(i.ordering) AS orderings, array_agg(i.number) AS numbers,
                array_agg(DISTINCT i.ordering & 15 ORDER BY i.ordering & 15) AS shards
            FROM unnest(done_queues, done_orderings, done_numbers, done_owners) i (queue, ordering, number, owner)
            WHERE applied[i.owner] GROUP BY i.queue ORDER BY i.queue
        LOOP
            -- Shared: outcomes don't wait for each other, but nothing goes aside meanwhile.
            PERFORM pg_advisory_xact_lock_shared(@@queue_key(done.queue), s::integer) FROM unnest(done.shards) s;
            PERFORM @@queue_remove(done.queue, done.orderings, done.numbers);
        END LOOP;
    END IF;
    IF 0 = ALL (delays) THEN
        INSERT INTO @@queue_ready
        SELECT nextval('@@queue_numbers'), i.ordering, clock, i.ordering & 15, with_notes, i.queue, i.id, i.body
        FROM unnest(queues, ids, orderings, bodies, owners) i (queue, id, ordering, body, owner) WHERE applied[i.owner];
    ELSE
        WITH new AS MATERIALIZED (
            SELECT nextval('@@queue_numbers'), i.ordering, clock + i.delay AS at, i.ordering & 15, with_notes, i.queue, i.id, i.body
            FROM unnest(queues, ids, orderings, delays, bodies, owners) i (queue, id, ordering, delay, body, owner)
            WHERE applied[i.owner]
        ), ready AS (
            INSERT INTO @@queue_ready SELECT * FROM new n WHERE n.at = clock
        )
        INSERT INTO @@queue_delayed SELECT * FROM new n WHERE n.at > clock;
    END IF;
    INSERT INTO @@queue_counts AS c
    SELECT count(*), sum(octet_length(i.body)), clock, pg_backend_pid(), false, i.queue, ''
    FROM unnest(queues, bodies, owners) i (queue, body, owner) WHERE applied[i.owner] GROUP BY i.queue
    ON CONFLICT (queue, writer, dead, reason) DO UPDATE
        SET entries = c.entries + excluded.entries, bytes = c.bytes + excluded.bytes, at = excluded.at;
    -- Also in a transaction of the user's: what a crash can take back must not have been delivered.
    RETURN set_config('synchronous_commit', 'on', true) IS NOT NULL;
END
$$;

-- This is `einmal::store::queue::accept` in SQL. Keys are locked in their order, and entries stored in that of the call.
CREATE FUNCTION @@queue_accept(
    keys bytea[],
    prints bytea[],
    failed_in bigint[],
    queues text[],
    ids bytea[],
    orderings bigint[],
    delays bigint[],
    bodies bytea[],
    retention bigint,
    most_keys bigint,
    most_in_scope bigint
) RETURNS TABLE (
    place bigint,
    -- 0 accepted, 1 known, 4 conflict. After 7 full, 8 its scope is full and 9 unreadable nothing is written.
    answer smallint,
    clock bigint,
    kept @@records
) LANGUAGE plpgsql VOLATILE @PLANS AS $$
DECLARE
    asked record;
    r @@records;
    scopes bytea[] := ARRAY(SELECT DISTINCT @@scope(k) FROM unnest(keys) k ORDER BY 1);
    scope integer;
    rooms bigint[];
    added bigint[] := array_fill(0::bigint, ARRAY[cardinality(scopes)]);
    accepted boolean[] := array_fill(false, ARRAY[cardinality(keys)]);
    locked boolean;
    anew boolean;
BEGIN
    PERFORM @@queue_begin();
    clock := @@now();
    FOR asked IN
        SELECT * FROM unnest(keys, prints, failed_in) WITH ORDINALITY i (key, print, failed_in, place) ORDER BY i.key, i.place
    LOOP
        place := asked.place;
        locked := false;
        SELECT * INTO r FROM @@records t WHERE t.key = asked.key;
        LOOP
            answer := 0;
            anew := r.key IS NULL OR r.expires_at <= clock AND NOT (r.state <= 1 AND r.until > clock);
            IF anew THEN
                r.print := NULL;
            ELSIF r.state NOT BETWEEN 0 AND 5 THEN
                answer := 9;
                RAISE SQLSTATE 'EINML';
            ELSIF r.print <> asked.print AND get_byte(r.print, 0) = get_byte(asked.print, 0) THEN
                answer := 4;
            ELSIF r.state = 5 AND r.generation = asked.failed_in THEN
                anew := true;
            ELSIF asked.failed_in IS NOT NULL OR r.expires_at - r.first_at >= retention
                OR NOT (r.state = 2 OR r.state = 0 AND r.until <= clock) THEN
                answer := 1;
            END IF;
            EXIT WHEN answer <> 0;

            IF r.key IS NULL THEN
                IF rooms IS NULL THEN
                    rooms := @@rooms(array_prepend(''::bytea, scopes), cardinality(keys), most_keys, most_in_scope);
                    PERFORM set_config('lock_timeout', '2s', true);
                END IF;
                scope := array_position(scopes, @@scope(asked.key));
                IF least(rooms[1], rooms[scope + 1]) <= 0 THEN
                    answer := CASE WHEN rooms[scope + 1] <= 0 THEN 8 ELSE 7 END;
                    RAISE SQLSTATE 'EINML';
                END IF;
                r.fence := greatest(clock, @@gone() + 1);
                INSERT INTO @@records VALUES (
                    r.fence, r.fence, clock, clock + retention, clock + retention, clock, NULL, 0, 0, 0, 0, 2, 0, NULL,
                    asked.key, NULL, NULL, asked.print, NULL
                ) ON CONFLICT DO NOTHING RETURNING * INTO r;
                IF FOUND THEN
                    IF r.fence <= @@gone() THEN
                        r.fence := @@raise_fence(ARRAY[asked.key]);
                        r.generation := r.fence;
                    END IF;
                    rooms[1] := rooms[1] - 1;
                    rooms[scope + 1] := rooms[scope + 1] - 1;
                    added[scope] := added[scope] + 1;
                    EXIT;
                END IF;
            ELSIF locked THEN
                r.fence := greatest(clock, @@gone() + 1, r.fence + 1);
                IF anew THEN
                    r.generation := r.fence;
                    r.first_at := clock;
                    r.failures := 0;
                    r.interruptions := 0;
                    r.crashes := 0;
                ELSIF r.state = 0 AND r.flags & 1 <> 0 THEN
                    r.interruptions := r.interruptions + 1;
                    r.crashes := r.crashes + (r.flags & 2) / 2;
                END IF;
                UPDATE @@records t SET
                    generation = r.generation, fence = r.fence, first_at = r.first_at, expires_at = clock + retention,
                    until = CASE WHEN r.state = 2 AND NOT anew THEN r.until ELSE clock END, ended_fence = NULL,
                    failures = r.failures, interruptions = r.interruptions, crashes = r.crashes, attempts = 0, state = 2,
                    flags = 0, ended_by = NULL, token = NULL, ended_token = NULL, print = coalesce(r.print, asked.print),
                    data = NULL
                WHERE t.key = asked.key RETURNING * INTO r;
                EXIT;
            END IF;
            SELECT * INTO r FROM @@records t WHERE t.key = asked.key FOR UPDATE;
            locked := FOUND;
        END LOOP;
        accepted[place] := answer = 0;
        kept := r;
        RETURN NEXT;
    END LOOP;
    IF true = ANY (accepted) THEN
        INSERT INTO @@queue_notes
            SELECT DISTINCT i.id, false, ''::bytea FROM unnest(ids, accepted) i (id, is_accepted) WHERE i.is_accepted
        ON CONFLICT (id) DO UPDATE SET cancel = false, note = '';
        PERFORM @@queue_attach(
            queues, ids, orderings, delays, bodies, ARRAY(SELECT generate_series(1, cardinality(keys))),
            '{}', '{}', '{}', '{}', accepted, true
        );
        PERFORM @@count(scopes, added);
    END IF;
EXCEPTION WHEN SQLSTATE 'EINML' THEN
    RETURN NEXT;
END
$$;

-- Reads the note of an accepted entry, after it has written `words` or asked to cancel.
CREATE FUNCTION @@queue_note(entry bytea, words bytea, cancels boolean) RETURNS SETOF @@queue_notes
LANGUAGE plpgsql VOLATILE @PLANS AS $$
BEGIN
    IF words IS NOT NULL OR cancels THEN
        PERFORM @@queue_begin();
        UPDATE @@queue_notes n SET note = coalesce(words, n.note), cancel = n.cancel OR cancels WHERE n.id = entry;
    END IF;
    RETURN QUERY SELECT * FROM @@queue_notes n WHERE n.id = entry;
END
$$;

-- Stores as a dead letter what has not been in the queue.
CREATE FUNCTION @@queue_bury(
    q text, entry bytea, key bigint, message bytea, why text, failed bigint, waited bigint, error bytea
) RETURNS void LANGUAGE plpgsql VOLATILE AS $$
BEGIN
    PERFORM set_config('synchronous_commit', 'on', true);
    INSERT INTO @@queue_dead
        VALUES (nextval('@@queue_numbers'), key, @@now(), key & 15, false, q, entry, message, failed, waited, error, why);
    PERFORM @@queue_add(q, why, 1, octet_length(message));
END
$$;

-- Takes dead letters out, to make them ready in this order, or for good. Says how many there were.
CREATE FUNCTION @@queue_unbury(q text, numbers bigint[], resend boolean) RETURNS bigint LANGUAGE plpgsql VOLATILE @PLANS AS $$
DECLARE
    clock bigint := @@now();
    total bigint := 0;
    gone record;
BEGIN
    PERFORM @@queue_begin();
    FOR gone IN
        WITH letters AS MATERIALIZED (
            SELECT d.*, i.place FROM (
                SELECT n.number, min(n.place) AS place FROM unnest(numbers) WITH ORDINALITY n (number, place)
                GROUP BY n.number ORDER BY n.number
            ) i, LATERAL (
                SELECT t.ctid AS spot, t.* FROM @@queue_dead t WHERE t.queue = q AND t.number = i.number OFFSET 0 FOR UPDATE
            ) d
        ), old AS (
            DELETE FROM @@queue_dead t WHERE t.ctid = ANY (ARRAY(SELECT l.spot FROM letters l))
        ), ready AS (
            INSERT INTO @@queue_ready SELECT nextval('@@queue_numbers'), l.ordering, clock, l.shard, false, q, l.id, l.body
            FROM (SELECT * FROM letters ORDER BY place OFFSET 0) l WHERE resend
        )
        SELECT l.reason, count(*) AS entries, sum(octet_length(l.body)) AS bytes FROM letters l GROUP BY l.reason
    LOOP
        total := total + gone.entries;
        PERFORM @@queue_add(q, gone.reason, -gone.entries, -gone.bytes);
        PERFORM @@queue_add(q, NULL, gone.entries, gone.bytes) WHERE resend;
    END LOOP;
    RETURN total;
END
$$;
