//! Tests of the providers that sign with RSA or ECDSA, and of key fetching. The mock `Host` replaces every real host.

use einmal_http::webhook::{Fetch, FetchError};

use super::harness::{HOUR, RecordingReceiver, TestWebhook};
use super::*;

#[derive(Default)]
struct Host {
    /// The document to serve. `None` makes the fetch fail, and `SILENT` makes it hang.
    serves: Mutex<Option<String>>,
    requested_urls: Mutex<Vec<String>>,
    /// Makes SNS subscription confirmations fail, while certificates are still served.
    fails_confirmations: bool,
}

const SILENT: &str = "silent";

impl Host {
    fn new(document: &str) -> Arc<Self> {
        Arc::new(Self { serves: Mutex::new(Some(document.to_owned())), ..Self::default() })
    }

    fn serve(&self, document: Option<&str>) {
        *self.serves.lock().unwrap() = document.map(str::to_owned);
    }

    /// Returns the URLs requested since the last call.
    fn take_requested_urls(&self) -> Vec<String> {
        std::mem::take(&mut self.requested_urls.lock().unwrap())
    }
}

#[async_trait]
impl Fetch for Host {
    async fn get(&self, url: &str, _: usize) -> Result<Bytes, FetchError> {
        self.requested_urls.lock().unwrap().push(url.to_owned());
        let served =
            self.serves.lock().unwrap().clone().filter(|_| !(self.fails_confirmations && url.contains('?')));
        match served.ok_or("down")? {
            silent if silent == SILENT => std::future::pending().await,
            document => Ok(document.into()),
        }
    }
}

const PAYPAL: &str = include_str!("vectors/paypal.pem");
const SNS: &str = include_str!("vectors/sns.pem");
const TOPIC: &str = "arn:aws:sns:us-west-2:131990247566:dongie-standard-topic";
const JWKS: &str = include_str!("vectors/self-made.jwks");
const ACCOUNT: &str = "push@example.iam.gserviceaccount.com";
const SENDGRID: &str = "MFkwEwYHKoZIzj0CAQYIKoZIzj0DAQcDQgAE83T4O/n84iotIvIW4mdBgQ/7dAfSmpqIM8kF9mN1flpVKS3GRqe62gw+2f\
    NNRaINXvVpiglSI8eNEc6wEA3F+g==";

async fn paypal(host: &Arc<Host>) -> RecordingReceiver {
    RecordingReceiver::new(Provider::paypal(["WEBHOOK_ID", "0FV983392A0531201\n"], Arc::clone(host))).await
}

#[tokio::test]
async fn sendgrid_redelivery_with_the_original_signature_is_accepted() {
    let (head, tail) = SENDGRID.split_at(64);
    let pem = format!("-----BEGIN PUBLIC KEY-----\r\n{head}\r\n{tail}\r\n-----END PUBLIC KEY-----\r\n");
    for key in [format!("{SENDGRID}\n"), format!("\"{}\"", pem.replace("\r\n", "\\n")), pem] {
        let (receiver, hook) =
            (RecordingReceiver::new(Provider::sendgrid([key])).await, TestWebhook::published("sendgrid"));
        receiver.assert_refused(&hook.replacing("dropped", "delivered"), "signature").await;
        receiver.assert_refused(&hook.replacing("1600112502", "1600112503"), "signature").await;
        receiver.assert_refused(&hook.clone().later(49 * HOUR), "away from").await;
        receiver.assert_accepted(&hook.later(24 * HOUR), 1).await;
        assert_eq!(receiver.ids(), ["ZHJvcC0xMDk5NDkxOS1MUnpYbF9OSFN0T0doUTRrb2ZTbV9BLTA"]);
        assert_eq!(receiver.payloads()[0]["event"], "dropped");
    }
}

#[tokio::test]
async fn paypal_certificate_must_come_from_a_paypal_host() {
    let (host, hook) = (Host::new(&format!("{PAYPAL}{SNS}")), TestWebhook::published("paypal"));
    let receiver = paypal(&host).await;
    for (from, to) in [
        ("https://api.sandbox", "http://api.sandbox"),
        ("sandbox.paypal.com/", "sandbox.paypal.com.example.test/"),
        ("sandbox.paypal.com/", "sandbox.paypal.com@example.test/"),
        ("/certs/", "/certs/../"),
        ("1d93a270", "1d93a270?a"),
    ] {
        receiver.assert_refused(&hook.replacing(from, to), "certificate").await;
    }
    receiver.assert_refused(&hook.clone().later(5 * 24 * HOUR), "away from").await;
    assert_eq!(host.take_requested_urls(), [""; 0]);
    receiver.assert_refused(&hook.replacing("30.11", "99.11"), "signature").await;
    receiver.assert_accepted(&hook.clone().later(3 * 24 * HOUR), 1).await;
    assert_eq!(receiver.ids(), ["WH-7MU294299R542214K-4N1831857K851783H"]);
    assert_eq!(
        host.take_requested_urls(),
        ["https://api.sandbox.paypal.com/v1/notifications/certs/CERT-360caa42-fca2a594-1d93a270"]
    );

    RecordingReceiver::new(Provider::paypal(["ANOTHER"], Arc::clone(&host)))
        .await
        .assert_refused(&hook, "signature")
        .await;
    let lenient = Provider::paypal(["0FV983392A0531201"], host).map(|it| it.tolerance(Duration::MAX));
    RecordingReceiver::new(lenient).await.assert_refused(&hook.later(1000 * 24 * HOUR), "certificate").await;
}

#[tokio::test]
async fn sns_accepts_only_configured_topics() {
    let host = Host::new(SNS);
    let receiver = RecordingReceiver::new(Provider::sns([format!("{TOPIC}\n")], Arc::clone(&host))).await;
    let hook = TestWebhook::published("sns sha1");
    for (from, to) in
        [("https:", "http:"), ("sns.us-west-2.", "sns.s3-us-west-2."), (".pem", "/../a.pem"), (".pem", "")]
    {
        receiver.assert_refused(&hook.replacing(from, to), "certificate").await;
    }
    receiver.assert_refused(&hook.clone().later(25 * HOUR), "away from").await;
    receiver
        .assert_refused(
            &TestWebhook::new("text").header("x-amz-sns-rawdelivery", "true"),
            "raw message delivery",
        )
        .await;
    RecordingReceiver::new(Provider::sns([format!("{TOPIC}-2")], Arc::clone(&host)))
        .await
        .assert_refused(&hook, "topic")
        .await;
    assert_eq!(host.take_requested_urls(), [""; 0]);
    for hook in [hook, TestWebhook::published("sns sha256")] {
        receiver.assert_refused(&hook.replacing("This message", "That message"), "signature").await;
        receiver.assert_accepted(&hook.later(HOUR), 1).await;
    }
    assert_eq!(
        receiver.ids(),
        ["26858270-545e-5848-82a2-e05566af3dcf", "9d2c5580-b61d-550c-8583-37a582870907"]
    );
    assert_eq!(host.take_requested_urls().len(), 1);
}

#[tokio::test]
async fn sns_subscription_is_confirmed_only_with_valid_signature_and_host() {
    let (host, hook) = (Host::new(SNS), TestWebhook::published("sns subscription"));
    let visited = |host: &Host| {
        host.take_requested_urls().into_iter().filter(|url| url.contains("?Action=Confirm")).count()
    };
    let receiver = RecordingReceiver::new(Provider::sns([TOPIC], Arc::clone(&host))).await;
    receiver.assert_refused(&hook.replacing("Token=2", "Token=3"), "signature").await;
    assert_eq!(visited(&host), 0);
    receiver.handshake(&hook).await;
    assert_eq!(visited(&host), 1);

    let failing = Host { fails_confirmations: true, ..Host::default() };
    failing.serve(Some(SNS));
    assert_eq!(RecordingReceiver::new(Provider::sns([TOPIC], failing)).await.status(&hook).await, 503);

    let host = Host::new(include_str!("vectors/self-made.pem"));
    let receiver = RecordingReceiver::new(Provider::sns([TOPIC], Arc::clone(&host))).await;
    receiver.assert_refused(&TestWebhook::self_made("sns subscription elsewhere"), "SubscribeURL").await;
    receiver.handshake(&TestWebhook::self_made("sns unsubscribed")).await;
    assert_eq!(visited(&host), 0);
}

#[tokio::test]
async fn pubsub_token_must_match_audience_and_service_account() {
    let (host, hook) = (Host::new(JWKS), TestWebhook::self_made("pubsub"));
    let receiver = async |audience, account| {
        RecordingReceiver::new(Provider::pubsub(audience, [account], Arc::clone(&host))).await
    };
    receiver("https://other.example", ACCOUNT).await.assert_refused(&hook, "audience").await;
    receiver("https://example.com", "other@example.com").await.assert_refused(&hook, "service account").await;
    let receiver = receiver("https://example.com\n", ACCOUNT).await;
    receiver.assert_refused(&TestWebhook::self_made("pubsub unverified"), "service account").await;
    receiver.assert_refused(&TestWebhook::self_made("pubsub other issuer"), "issuer").await;
    receiver.assert_refused(&TestWebhook::self_made("pubsub other algorithm"), "signature").await;
    receiver.assert_refused(&hook.clone().later(2 * HOUR), "away from").await;
    receiver.assert_refused(&TestWebhook::new(&hook.body), "authorization").await;
    assert_eq!(host.take_requested_urls(), [""; 0]);
    // This changes `"typ":"JWT"` to `"typ":"JWU"` in the token's header.
    receiver.assert_refused(&hook.replacing("IkpXVCJ9", "IkpXVSJ9"), "signature").await;
    receiver.assert_accepted(&hook.later(HOUR), 1).await;
    assert_eq!(receiver.ids(), ["projects/p/subscriptions/s/20"]);
    assert_eq!(host.take_requested_urls(), ["https://www.googleapis.com/oauth2/v3/certs"]);
}

#[tokio::test]
async fn unknown_google_key_is_fetched_at_most_once_a_minute() {
    let (host, hook) = (Host::new(&JWKS.replace("\"one\"", "\"old\"")), TestWebhook::self_made("pubsub"));
    let receiver =
        RecordingReceiver::new(Provider::pubsub("https://example.com", [ACCOUNT], Arc::clone(&host))).await;
    for _ in 0..3 {
        receiver.assert_refused(&hook, "signature").await;
    }
    assert_eq!(host.take_requested_urls().len(), 1);
    for (served, status) in [(None, 503), (Some(JWKS), 200)] {
        host.serve(served);
        receiver.clock.advance(Duration::from_secs(60));
        assert_eq!(receiver.status(&hook).await, status);
    }
}

#[tokio::test]
async fn failed_key_fetch_gives_503() {
    let (hook, long) = (TestWebhook::published("paypal"), format!("{PAYPAL}{}", "\n".repeat(64 * 1024)));
    for served in [None, Some(SILENT), Some(&format!("<Error>{PAYPAL}</Error>")), Some(&long)] {
        let host = Host::new("");
        host.serve(served);
        let receiver = paypal(&host).await;
        let reply = receiver.start(&hook);
        if served == Some(SILENT) {
            receiver.clock.wait_for_sleepers(2).await;
            receiver.clock.advance(Duration::from_secs(4));
        }
        let reply = reply.await.unwrap();
        assert_eq!((reply.status.as_u16(), reply.code().as_str()), (503, "not-checked"));
        host.serve(Some(PAYPAL));
        assert_eq!(
            (receiver.status(&hook).await, host.take_requested_urls().len()),
            (503, 1),
            "a failed fetch must not be retried immediately"
        );
        receiver.clock.advance(Duration::from_secs(5));
        receiver.assert_accepted(&hook, 1).await;
    }
}

#[tokio::test]
async fn cached_key_is_refreshed_after_an_hour_and_usable_for_a_day() {
    let (host, hook) = (Host::new(PAYPAL), TestWebhook::published("paypal"));
    let receiver = paypal(&host).await;
    receiver.assert_accepted(&hook, 1).await;
    host.serve(None);
    for (after, status, fetches) in [(HOUR / 2, 200, 1), (HOUR, 200, 1), (23 * HOUR, 503, 1)] {
        receiver.clock.advance(after);
        assert_eq!(
            (receiver.status(&hook).await, host.take_requested_urls().len()),
            (status, fetches),
            "{after:?}"
        );
    }
}

#[tokio::test]
async fn unknown_keys_do_not_block_cached_keys_and_the_cache_is_bounded() {
    let (host, hook) = (Host::new(PAYPAL), TestWebhook::published("paypal"));
    let other = |nr: u32| hook.replacing("1d93a270", &nr.to_string());
    let receiver = paypal(&host).await;
    receiver.assert_accepted(&hook, 1).await;
    host.serve(None);
    for nr in 0..40 {
        assert_eq!(receiver.status(&other(nr)).await, 503);
    }
    host.take_requested_urls();
    host.serve(Some(SILENT));
    receiver.clock.advance(2 * HOUR);
    let waiting = [receiver.start(&other(40)), receiver.start(&other(41))];
    // Wait for three timers: the timeouts of two checks and of one fetch.
    receiver.clock.wait_for_sleepers(3).await;
    assert_eq!((receiver.status(&hook).await, host.take_requested_urls().len()), (200, 1));
    for reply in waiting {
        assert_eq!(advance_clock_until_done(&receiver.clock, reply).await.status, 503);
    }

    host.serve(Some(PAYPAL));
    for nr in 100..133 {
        assert_eq!(receiver.status(&other(nr)).await, 200);
    }
    host.take_requested_urls();
    for (nr, fetches) in [(101, 0), (100, 1)] {
        assert_eq!((receiver.status(&other(nr)).await, host.take_requested_urls().len()), (200, fetches));
    }
}

#[test]
fn invalid_setting_names_its_field() {
    for (provider, field) in [
        (Provider::sendgrid(["SG.api.key"]), "public_keys"),
        (Provider::sendgrid([&SENDGRID[..120]]), "public_keys"),
        // A key on the curve P-192.
        (Provider::sendgrid([SENDGRID.replace("AQcD", "AQED")]), "public_keys"),
        (Provider::paypal(["https://example.com/hook"], Host::default()), "webhook_ids"),
        (Provider::sns(["orders"], Host::default()), "topics"),
        (Provider::sns([format!("{TOPIC}:b24e11a2")], Host::default()), "topics"),
        (Provider::sns(["arn:aws:sns:*:1:orders"], Host::default()), "topics"),
        (Provider::pubsub("", [ACCOUNT], Host::default()), "audience"),
        (Provider::pubsub("a", ["push"], Host::default()), "service_accounts"),
    ] {
        assert_eq!(provider.unwrap_err().field(), field);
    }
}

#[test]
fn paypal_ids_outlast_its_manual_resends() {
    let shown = format!("{:?}", Provider::paypal(["WEBHOOK_ID"], Host::default()).unwrap());
    assert!(shown.contains(&format!("repeats_for: {}s", 30 * 24 * 3600)), "{shown}");
}
