//! Starts the example web servers, and sends them Stripe webhooks.

use std::net::{SocketAddr, TcpStream};

use einmal_test_support::example::{Worker, program};
use einmal_test_support::http::Reply;
use example_support::send_stripe_event;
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
    let id = format!("evt_{number}");
    let event = json!({ "id": id, "type": "payment_intent.succeeded", "data": { "object": payment } });
    send_stripe_event(address, event.to_string(), secret)
}
