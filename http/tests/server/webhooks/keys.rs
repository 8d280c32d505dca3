//! Senders that sign by RSA or ECDSA, and the fetching of their keys. No host is called: `Host` stands for all.

use einmal_http::webhook::{Fetch, FetchError};

use super::door::{Door, HOUR, Hook};
use super::*;

#[derive(Default)]
struct Host {
    /// `None` fails, and `SILENT` never answers.
    serves: Mutex<Option<String>>,
    asked: Mutex<Vec<String>>,
    confirms_nothing: bool,
}

const SILENT: &str = "silent";

impl Host {
    fn of(document: &str) -> Arc<Self> {
        Arc::new(Self { serves: Mutex::new(Some(document.to_owned())), ..Self::default() })
    }

    fn serve(&self, document: Option<&str>) {
        *self.serves.lock().unwrap() = document.map(str::to_owned);
    }

    /// Since the last call.
    fn asked(&self) -> Vec<String> {
        std::mem::take(&mut self.asked.lock().unwrap())
    }
}

#[async_trait]
impl Fetch for Host {
    async fn get(&self, url: &str, _: usize) -> Result<Bytes, FetchError> {
        self.asked.lock().unwrap().push(url.to_owned());
        let served =
            self.serves.lock().unwrap().clone().filter(|_| !(self.confirms_nothing && url.contains('?')));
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

async fn paypal(host: &Arc<Host>) -> Door {
    Door::new(Provider::paypal(["WEBHOOK_ID", "0FV983392A0531201\n"], Arc::clone(host))).await
}

#[tokio::test]
async fn sendgrid_repeats_under_its_first_signature() {
    let (head, tail) = SENDGRID.split_at(64);
    let pem = format!("-----BEGIN PUBLIC KEY-----\r\n{head}\r\n{tail}\r\n-----END PUBLIC KEY-----\r\n");
    for key in [format!("{SENDGRID}\n"), format!("\"{}\"", pem.replace("\r\n", "\\n")), pem] {
        let (door, hook) = (Door::new(Provider::sendgrid([key])).await, Hook::published("sendgrid"));
        door.refuses(&hook.changed("dropped", "delivered"), "signature").await;
        door.refuses(&hook.changed("1600112502", "1600112503"), "signature").await;
        door.refuses(&hook.clone().later(49 * HOUR), "away from").await;
        door.takes(&hook.later(24 * HOUR), 1).await;
        assert_eq!(door.ids(), ["ZHJvcC0xMDk5NDkxOS1MUnpYbF9OSFN0T0doUTRrb2ZTbV9BLTA"]);
        assert_eq!(door.payloads()[0]["event"], "dropped");
    }
}

#[tokio::test]
async fn paypal_is_checked_by_a_certificate_of_its_own_host() {
    let (host, hook) = (Host::of(&format!("{PAYPAL}{SNS}")), Hook::published("paypal"));
    let door = paypal(&host).await;
    for (from, to) in [
        ("https://api.sandbox", "http://api.sandbox"),
        ("sandbox.paypal.com/", "sandbox.paypal.com.example.test/"),
        ("sandbox.paypal.com/", "sandbox.paypal.com@example.test/"),
        ("/certs/", "/certs/../"),
        ("1d93a270", "1d93a270?a"),
    ] {
        door.refuses(&hook.changed(from, to), "certificate").await;
    }
    door.refuses(&hook.clone().later(5 * 24 * HOUR), "away from").await;
    assert_eq!(host.asked(), [""; 0]);
    door.refuses(&hook.changed("30.11", "99.11"), "signature").await;
    door.takes(&hook.clone().later(3 * 24 * HOUR), 1).await;
    assert_eq!(door.ids(), ["WH-7MU294299R542214K-4N1831857K851783H"]);
    assert_eq!(
        host.asked(),
        ["https://api.sandbox.paypal.com/v1/notifications/certs/CERT-360caa42-fca2a594-1d93a270"]
    );

    Door::new(Provider::paypal(["ANOTHER"], Arc::clone(&host))).await.refuses(&hook, "signature").await;
    let lenient = Provider::paypal(["0FV983392A0531201"], host).map(|it| it.tolerance(Duration::MAX));
    Door::new(lenient).await.refuses(&hook.later(1000 * 24 * HOUR), "certificate").await;
}

#[tokio::test]
async fn sns_is_taken_from_its_topics_only() {
    let host = Host::of(SNS);
    let door = Door::new(Provider::sns([format!("{TOPIC}\n")], Arc::clone(&host))).await;
    let hook = Hook::published("sns sha1");
    for (from, to) in
        [("https:", "http:"), ("sns.us-west-2.", "sns.s3-us-west-2."), (".pem", "/../a.pem"), (".pem", "")]
    {
        door.refuses(&hook.changed(from, to), "certificate").await;
    }
    door.refuses(&hook.clone().later(25 * HOUR), "away from").await;
    door.refuses(&Hook::of("text").header("x-amz-sns-rawdelivery", "true"), "raw message delivery").await;
    Door::new(Provider::sns([format!("{TOPIC}-2")], Arc::clone(&host))).await.refuses(&hook, "topic").await;
    assert_eq!(host.asked(), [""; 0]);
    for hook in [hook, Hook::published("sns sha256")] {
        door.refuses(&hook.changed("This message", "That message"), "signature").await;
        door.takes(&hook.later(HOUR), 1).await;
    }
    assert_eq!(door.ids(), ["26858270-545e-5848-82a2-e05566af3dcf", "9d2c5580-b61d-550c-8583-37a582870907"]);
    assert_eq!(host.asked().len(), 1);
}

#[tokio::test]
async fn a_subscription_is_confirmed_after_signature_and_host_are_checked() {
    let (host, hook) = (Host::of(SNS), Hook::published("sns subscription"));
    let visited =
        |host: &Host| host.asked().into_iter().filter(|url| url.contains("?Action=Confirm")).count();
    let door = Door::new(Provider::sns([TOPIC], Arc::clone(&host))).await;
    door.refuses(&hook.changed("Token=2", "Token=3"), "signature").await;
    assert_eq!(visited(&host), 0);
    door.greets(&hook).await;
    assert_eq!(visited(&host), 1);

    let failing = Host { confirms_nothing: true, ..Host::default() };
    failing.serve(Some(SNS));
    assert_eq!(Door::new(Provider::sns([TOPIC], failing)).await.status(&hook).await, 503);

    let host = Host::of(include_str!("vectors/self-made.pem"));
    let door = Door::new(Provider::sns([TOPIC], Arc::clone(&host))).await;
    door.refuses(&Hook::self_made("sns subscription elsewhere"), "SubscribeURL").await;
    door.greets(&Hook::self_made("sns unsubscribed")).await;
    assert_eq!(visited(&host), 0);
}

#[tokio::test]
async fn a_token_of_google_must_be_for_this_endpoint_and_from_its_account() {
    let (host, hook) = (Host::of(JWKS), Hook::self_made("pubsub"));
    let door =
        async |audience, account| Door::new(Provider::pubsub(audience, [account], Arc::clone(&host))).await;
    door("https://other.example", ACCOUNT).await.refuses(&hook, "audience").await;
    door("https://example.com", "other@example.com").await.refuses(&hook, "service account").await;
    let door = door("https://example.com\n", ACCOUNT).await;
    door.refuses(&Hook::self_made("pubsub unverified"), "service account").await;
    door.refuses(&Hook::self_made("pubsub other issuer"), "issuer").await;
    door.refuses(&Hook::self_made("pubsub other algorithm"), "signature").await;
    door.refuses(&hook.clone().later(2 * HOUR), "away from").await;
    door.refuses(&Hook::of(&hook.body), "authorization").await;
    assert_eq!(host.asked(), [""; 0]);
    // In its head `"typ":"JWT"` becomes `"typ":"JWU"`.
    door.refuses(&hook.changed("IkpXVCJ9", "IkpXVSJ9"), "signature").await;
    door.takes(&hook.later(HOUR), 1).await;
    assert_eq!(door.ids(), ["projects/p/subscriptions/s/20"]);
    assert_eq!(host.asked(), ["https://www.googleapis.com/oauth2/v3/certs"]);
}

#[tokio::test]
async fn a_new_key_of_google_is_looked_for_once_a_minute() {
    let (host, hook) = (Host::of(&JWKS.replace("\"one\"", "\"old\"")), Hook::self_made("pubsub"));
    let door = Door::new(Provider::pubsub("https://example.com", [ACCOUNT], Arc::clone(&host))).await;
    for _ in 0..3 {
        door.refuses(&hook, "signature").await;
    }
    assert_eq!(host.asked().len(), 1);
    for (served, status) in [(None, 503), (Some(JWKS), 200)] {
        host.serve(served);
        door.clock.advance(Duration::from_secs(60));
        assert_eq!(door.status(&hook).await, status);
    }
}

#[tokio::test]
async fn a_fetch_that_fails_lets_the_sender_come_back() {
    let (hook, long) = (Hook::published("paypal"), format!("{PAYPAL}{}", "\n".repeat(64 * 1024)));
    for served in [None, Some(SILENT), Some(&format!("<Error>{PAYPAL}</Error>")), Some(&long)] {
        let host = Host::of("");
        host.serve(served);
        let door = paypal(&host).await;
        let reply = door.start(&hook);
        if served == Some(SILENT) {
            door.clock.wait_for_sleepers(2).await;
            door.clock.advance(Duration::from_secs(4));
        }
        let reply = reply.await.unwrap();
        assert_eq!((reply.status.as_u16(), reply.code().as_str()), (503, "not-checked"));
        host.serve(Some(PAYPAL));
        assert_eq!((door.status(&hook).await, host.asked().len()), (503, 1), "not tried again at once");
        door.clock.advance(Duration::from_secs(5));
        door.takes(&hook, 1).await;
    }
}

#[tokio::test]
async fn a_key_is_fetched_again_after_an_hour_and_serves_for_a_day() {
    let (host, hook) = (Host::of(PAYPAL), Hook::published("paypal"));
    let door = paypal(&host).await;
    door.takes(&hook, 1).await;
    host.serve(None);
    for (after, status, fetches) in [(HOUR / 2, 200, 1), (HOUR, 200, 1), (23 * HOUR, 503, 1)] {
        door.clock.advance(after);
        assert_eq!((door.status(&hook).await, host.asked().len()), (status, fetches), "{after:?}");
    }
}

#[tokio::test]
async fn keys_that_strangers_name_hold_up_no_known_one_and_are_bounded() {
    let (host, hook) = (Host::of(PAYPAL), Hook::published("paypal"));
    let other = |nr: u32| hook.changed("1d93a270", &nr.to_string());
    let door = paypal(&host).await;
    door.takes(&hook, 1).await;
    host.serve(None);
    for nr in 0..40 {
        assert_eq!(door.status(&other(nr)).await, 503);
    }
    host.asked();
    host.serve(Some(SILENT));
    door.clock.advance(2 * HOUR);
    let waiting = [door.start(&other(40)), door.start(&other(41))];
    // The limits of two checks, and of one fetch.
    door.clock.wait_for_sleepers(3).await;
    assert_eq!((door.status(&hook).await, host.asked().len()), (200, 1));
    for reply in waiting {
        assert_eq!(in_time(&door.clock, reply).await.status, 503);
    }

    host.serve(Some(PAYPAL));
    for nr in 100..133 {
        assert_eq!(door.status(&other(nr)).await, 200);
    }
    host.asked();
    for (nr, fetches) in [(101, 0), (100, 1)] {
        assert_eq!((door.status(&other(nr)).await, host.asked().len()), (200, fetches));
    }
}

#[test]
fn a_wrong_setting_names_its_field() {
    for (provider, field) in [
        (Provider::sendgrid(["SG.api.key"]), "public_keys"),
        (Provider::sendgrid([&SENDGRID[..120]]), "public_keys"),
        // Of the curve P-192.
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
