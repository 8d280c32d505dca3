//! A relay that both versions run. Its destination books each message's number, and rejects those in the table `broken`.

use einmal::relay::{Destination, Outgoing, Undelivered};
use einmal_app::Service;
use einmal_app::postgres::PostgresStore;
use einmal_tests::inbox_worker::connect;
use tokio_postgres::Client;

struct Ledger(Client, &'static str);

#[async_trait::async_trait]
impl Destination for Ledger {
    async fn deliver(&self, message: &Outgoing) -> Result<(), Undelivered> {
        let number: i32 = serde_json::from_slice(message.payload().unwrap()).unwrap();
        let booked = self.0.execute("SELECT public.book($1, $2)", &[&number, &self.1]).await;
        booked.map(drop).map_err(Undelivered::rejected)
    }
}

pub(crate) async fn service(
    store: PostgresStore,
    url: &str,
    version: &'static str,
) -> Service<PostgresStore> {
    Service::builder(store).destination("ledger", Ledger(connect(url, "public").await.unwrap(), version))
}
