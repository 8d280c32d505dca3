-- The lock lets replicas start concurrently.
SELECT pg_advisory_xact_lock(hashtext('saas schema'));
CREATE TABLE IF NOT EXISTS public.tenants (
    name text PRIMARY KEY,
    api_key text NOT NULL UNIQUE DEFAULT gen_random_uuid(),
    credits int8 NOT NULL DEFAULT 0,
    webhook_url text NOT NULL,
    webhook_secret text NOT NULL,
    -- Set when the webhook URL has responded with 410.
    is_gone bool NOT NULL DEFAULT false
);
CREATE TABLE IF NOT EXISTS public.builds (id bigserial PRIMARY KEY, tenant text NOT NULL, done bool NOT NULL DEFAULT false);
CREATE TABLE IF NOT EXISTS public.pushes (revision text NOT NULL);
