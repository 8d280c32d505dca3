-- This is `Fingerprint::conflicts_with` in SQL. The first byte of a fingerprint is its version.
CREATE FUNCTION @@fingerprints_conflict(one bytea, other bytea) RETURNS boolean LANGUAGE plpgsql IMMUTABLE STRICT AS $$
BEGIN
    IF get_byte(one, 0) = get_byte(other, 0) THEN
        RETURN one <> other;
    END IF;
    RETURN substr(one, 2, 16) <> substr(other, 2, 16) AND (
        SELECT count(DISTINCT CASE WHEN v = 32 THEN 128 WHEN v < 128 THEN v & ~32 ELSE v END) = 1
        FROM unnest(ARRAY[get_byte(one, 0), get_byte(other, 0)]) v
    );
END
$$;

-- Writes the record of an accepted key as `queue_accept` does, unless `r` is no longer its current version.
CREATE FUNCTION @@queue_accept_record(record_key bytea, r @@records, fingerprint bytea, anew boolean, clock bigint, retention bigint)
RETURNS boolean LANGUAGE plpgsql VOLATILE AS $$
DECLARE
    next_fence bigint := greatest(clock, @@gone() + 1, r.fence + 1);
    was_interrupted boolean := r.state = 0 AND r.flags & 1 <> 0;
BEGIN
    IF r.key IS NULL THEN
        INSERT INTO @@records VALUES (
            next_fence, next_fence, clock, clock + retention, clock + retention, clock, NULL, 0, 0, 0, 0, 2, 0, NULL,
            record_key, NULL, NULL, fingerprint, NULL
        ) ON CONFLICT DO NOTHING;
        IF FOUND AND next_fence <= @@gone() THEN
            next_fence := @@raise_fence(ARRAY[record_key]);
        END IF;
        RETURN FOUND;
    END IF;
    UPDATE @@records t SET
        generation = CASE WHEN anew THEN next_fence ELSE t.generation END,
        first_at = CASE WHEN anew THEN clock ELSE t.first_at END,
        until = CASE WHEN anew OR t.state <> 2 THEN clock ELSE t.until END,
        failures = CASE WHEN anew THEN 0 ELSE t.failures END,
        interruptions = CASE WHEN anew THEN 0 ELSE t.interruptions + was_interrupted::integer END,
        crashes = CASE WHEN anew THEN 0 ELSE t.crashes + (was_interrupted AND t.flags & 2 <> 0)::integer END,
        fence = next_fence, expires_at = clock + retention, ended_fence = NULL, attempts = 0, state = 2, flags = 0,
        ended_by = NULL, token = NULL, ended_token = NULL, print = fingerprint, data = NULL
    WHERE t.key = record_key AND t = r;
    RETURN FOUND;
END
$$;

-- This is `InOrderQueue::hand_over`. Like an outcome, it locks records, then shards, and then blocked keys.
CREATE FUNCTION @@queue_hand_over(
    q text,
    keys bytea[],
    fingerprints bytea[],
    failed_in bigint[],
    -- 0 retry, 1 follower, 2 placeholder.
    kinds smallint[],
    ids bytea[],
    orderings bigint[],
    delays bigint[],
    bodies bytea[],
    failed bigint[],
    waited bigint[],
    errors bytea[],
    retention bigint,
    most_keys bigint,
    most_in_scope bigint,
    -- 0 stored, 1 known, 2 finished, 3 not blocked, 4 busy, 5 behind. If the last is 7 (full), 8 (its scope is full) or
    -- 9 (undecodable), nothing was written.
    OUT responses smallint[],
    OUT clock bigint
) LANGUAGE plpgsql VOLATILE @PLANS AS $$
DECLARE
    scopes bytea[] := ARRAY(SELECT DISTINCT @@scope(k) FROM unnest(keys) k ORDER BY 1);
    locked boolean[] := '{}';
    rooms bigint[];
    added bigint[];
    total_added bigint;
    scope integer;
    stopped bigint[];
    stored bigint[];
    request record;
    seen record;
    r @@records;
    is_absent boolean;
    is_redriven boolean;
    conflicts boolean;
    response smallint;
BEGIN
    PERFORM @@queue_begin();
    -- Handovers to one shard take turns, so a key's entries commit in the order of their numbers.
    PERFORM pg_advisory_xact_lock(@@queue_key(q), 16 + s) FROM unnest(@@queue_shards_of(orderings)) s;
    rooms := @@rooms(array_prepend(''::bytea, scopes), cardinality(keys), most_keys, most_in_scope);
    clock := @@now();
    LOOP
        responses := '{}';
        stopped := '{}';
        stored := '{}';
        added := array_fill(0::bigint, ARRAY[cardinality(scopes)]);
        total_added := 0;
        -- Records are locked in the order of the requests. The short timeout also resolves any deadlock.
        PERFORM set_config('lock_timeout', '50ms', true);
        BEGIN
            FOR request IN
                SELECT * FROM unnest(keys, fingerprints, failed_in, kinds, ids, orderings, locked)
                    i (key, fingerprint, failed_in, kind, id, ordering, is_locked)
            LOOP
                response := 5;
                WHILE request.ordering <> ALL (stopped) LOOP
                    SELECT (SELECT t FROM @@records t WHERE t.key = request.key) AS record,
                        EXISTS (SELECT FROM @@queue_notes n WHERE n.id = request.id) AS is_waiting,
                        request.kind <> 1 OR EXISTS (
                            SELECT FROM @@queue_waits w WHERE w.queue = q AND w.ordering = request.ordering
                        ) AS must_wait
                    INTO seen;
                    r := seen.record;
                    is_absent := r.key IS NULL OR r.expires_at <= clock AND NOT (r.state <= 1 AND r.until > clock);
                    is_redriven := (r.state = 5 AND r.generation = request.failed_in) IS TRUE;
                    conflicts := NOT is_absent AND @@fingerprints_conflict(r.print, request.fingerprint) IS TRUE;
                    scope := array_position(scopes, @@scope(request.key));
                    response := CASE
                        WHEN NOT is_absent AND r.state NOT BETWEEN 0 AND 5 THEN 9
                        WHEN seen.is_waiting AND NOT conflicts THEN 1
                        WHEN NOT seen.must_wait AND request.ordering <> ALL (stored) THEN 3
                        WHEN request.kind = 2 THEN 0
                        WHEN conflicts OR r.state >= 4 AND NOT (is_absent OR is_redriven) THEN 2
                        WHEN request.is_locked THEN 4
                        WHEN r.key IS NULL AND added[scope] >= rooms[scope + 1] THEN 8
                        WHEN r.key IS NULL AND total_added >= rooms[1] THEN 7
                        WHEN is_absent OR is_redriven THEN 0
                        WHEN request.failed_in IS NULL AND r.expires_at - r.first_at < retention
                            AND (r.state = 2 OR r.state = 0 AND r.until <= clock) THEN 0
                        ELSE 4
                    END;
                    EXIT WHEN response <> 0 OR request.kind = 2;
                    CONTINUE WHEN NOT @@queue_accept_record(
                        request.key, r, coalesce(CASE WHEN NOT is_absent THEN r.print END, request.fingerprint),
                        is_absent OR is_redriven, clock, retention
                    );
                    added[scope] := added[scope] + (r.key IS NULL)::integer;
                    total_added := total_added + (r.key IS NULL)::integer;
                    EXIT;
                END LOOP;
                responses := array_append(responses, response);
                IF response = 0 THEN
                    stored := array_append(stored, request.ordering);
                ELSIF response IN (3, 4) THEN
                    stopped := array_append(stopped, request.ordering);
                ELSIF response >= 7 THEN
                    RAISE SQLSTATE 'EINML';
                END IF;
            END LOOP;
            EXIT;
        EXCEPTION
            WHEN SQLSTATE 'EINML' THEN
                RETURN;
            WHEN lock_not_available THEN
                -- A handler's transaction has this key, and maybe others. If that is known already, a table is locked.
                IF locked[cardinality(responses) + 1] THEN
                    RAISE;
                ELSIF locked = '{}' THEN
                    locked := ARRAY(SELECT @@blocked_keys(keys, '{}'));
                END IF;
                locked[cardinality(responses) + 1] := true;
        END;
    END LOOP;
    PERFORM @@queue_begin();
    IF stored <> '{}' THEN
        -- If a follower's key has been unblocked in the meantime, it is blocked again and due immediately.
        PERFORM @@queue_block_keys(q, array_agg(k.ordering), array_agg(k.until)) FROM (
            SELECT DISTINCT ON (i.ordering) i.ordering, clock + CASE i.kind WHEN 1 THEN 0 ELSE i.delay END AS until
            FROM unnest(responses, orderings, kinds, delays) WITH ORDINALITY i (response, ordering, kind, delay, position)
            WHERE i.response = 0 ORDER BY i.ordering, i.position
        ) k;
        WITH new AS (
            INSERT INTO @@queue_aside AS a
            SELECT nextval('@@queue_numbers'), i.ordering, clock, i.ordering & 15, true, q, i.id, i.body, i.failures, i.postponed, i.error
            FROM unnest(responses, orderings, ids, bodies, failed, waited, errors) i (response, ordering, id, body, failures, postponed, error)
            WHERE i.response = 0 RETURNING a.id
        )
        INSERT INTO @@queue_notes SELECT DISTINCT n.id, false, ''::bytea FROM new n
        ON CONFLICT (id) DO UPDATE SET cancel = false, note = '';
        PERFORM @@count(scopes, added);
    END IF;
    -- This writes even if nothing was stored, so that the commit waits until the entries and outcomes that the call
    -- has read are durable.
    IF 2 >= ANY (responses) THEN
        PERFORM @@queue_add(q, NULL, count(*), coalesce(sum(octet_length(i.body)), 0))
        FROM unnest(responses, bodies) i (response, body) WHERE i.response = 0;
    END IF;
END
$$;
