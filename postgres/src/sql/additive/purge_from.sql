-- Works like `purge`, but starts at the `look_at` time `start`, and returns the time that it `reached`. NULL means
-- `grace` ago. If the clock has gone back before `start`, it starts at the front.
--
-- Most records expire shortly after their `look_at` time, so they are left alone for `grace`. One that lives even
-- longer gets a new time, and counts towards the limit.
CREATE FUNCTION @@purge_from(
    most integer, start bigint, grace bigint, OUT removed bigint, OUT more boolean, OUT reached bigint, OUT clock bigint
) LANGUAGE plpgsql VOLATILE @PLANS SET lock_timeout = 0 AS $$
DECLARE
    expired tid[];
    extended tid[];
    scopes bytea[];
    changes bigint[];
    highest bigint;
BEGIN
    clock := @@now();
    start := CASE WHEN start > clock THEN 0 ELSE coalesce(start, clock - grace) END;
    SELECT array_agg(r.row_id) FILTER (WHERE r.position <= most AND r.has_expired),
        array_agg(r.row_id) FILTER (WHERE r.position <= most AND NOT r.has_expired), count(*) > most, max(r.look_at)
    INTO expired, extended, more, reached FROM (
        SELECT l.*, row_number() OVER () AS position FROM (
            SELECT d.ctid AS row_id, d.look_at, e.has_expired
            FROM @@records d, LATERAL (SELECT d.expires_at <= clock AND NOT (d.state <= 1 AND d.until > clock)) e (has_expired)
            WHERE d.look_at BETWEEN start AND clock AND (e.has_expired OR d.look_at < clock - grace)
            ORDER BY d.look_at LIMIT most::bigint + 1 FOR UPDATE OF d SKIP LOCKED
        ) l
    ) r;
    IF NOT more THEN
        reached := clock;
    END IF;
    UPDATE @@records t SET look_at = greatest(t.expires_at, clock) WHERE t.ctid = ANY (extended);
    WITH old AS (
        DELETE FROM @@records t WHERE t.ctid = ANY (expired) RETURNING @@scope(t.key) AS scope, t.fence
    )
    SELECT array_agg(s.scope), array_agg(-s.keys), coalesce(sum(s.keys), 0), max(s.fence)
    INTO scopes, changes, removed, highest
    FROM (SELECT o.scope, count(*) AS keys, max(o.fence) AS fence FROM old o GROUP BY o.scope ORDER BY o.scope) s;
    IF removed > 0 THEN
        PERFORM @@count(scopes, changes);
        PERFORM @@fold(scopes) FROM @@meta m WHERE m.by_scope;
        PERFORM @@took(highest);
    END IF;
END
$$;
