//! Starts the example web servers, and sends them Stripe webhooks.

use std::net::{SocketAddr, TcpStream};

use einmal_test_support::example::{Worker, program};
use einmal_test_support::http::{Reply, post, send};
use hmac::{Hmac, KeyInit, Mac};
use serde_json::json;
use tokio::task::JoinHandle;

pub(crate) const SECRET: &str = "whsec_test";

pub(crate) fn start(path: &str, variable: &str, value: &str) -> (Worker, SocketAddr) {
    let address = SocketAddr::from(([127, 0, 0, 1], einmal_services::free_port().unwrap()));
    let variables = [("LISTEN", &*address.to_string()), ("STRIPE_WEBHOOK_SECRET", SECRET), (variable, value)];
    let mut server = Worker::spawn(program(path).envs(variables));
    server.until("the server to listen", |_| TcpStream::connect(address).is_ok());
    (server, address)
}

/// Sends the event of a payment of 100 cents by the customer `ada`.
pub(crate) fn send_payment(address: SocketAddr, number: usize, secret: &str) -> JoinHandle<Reply> {
    let payment = json!({ "id": format!("pi_{number}"), "customer": "ada", "amount": 100 });
    let (id, time) = (format!("evt_{number}"), std::time::UNIX_EPOCH.elapsed().unwrap().as_secs());
    let event = json!({ "id": id, "type": "payment_intent.succeeded", "data": { "object": payment } });
    let mut mac = Hmac::<sha2::Sha256>::new_from_slice(secret.as_bytes()).unwrap();
    mac.update(format!("{time}.{event}").as_bytes());
    let signature: String = mac.finalize().into_bytes().iter().map(|byte| format!("{byte:02x}")).collect();
    let mut request = post("/stripe", "unused", event.to_string());
    request.headers_mut().insert("stripe-signature", format!("t={time},v1={signature}").parse().unwrap());
    send(address, request)
}
