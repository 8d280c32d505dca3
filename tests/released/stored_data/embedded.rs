//! Opens the releases' sled and fjall stores. They are as a killed process left them, with half of the records in the
//! database and half still in the write-ahead log.

use std::fs::File;
use std::path::Path;

use einmal::store::embedded::{EmbeddedConfig, EmbeddedStore, Engine, Incomplete, StoreFormat};
use einmal::store::{fjall::Fjall, sled::Sled};
use einmal::{DedupKey, MessageId, Scope, TransactionalStore};

use super::records::{ClaimOwners, acquire, check_all_records};
use super::{Release, ReleasedStore, unfinished};

#[tokio::test]
async fn sled_store_of_0_1_0_opens_with_all_its_records() {
    open_and_check::<Sled>(Release::V0_1_0, "sled").await;
}

#[tokio::test]
async fn fjall_store_of_0_1_0_opens_with_all_its_records() {
    open_and_check::<Fjall>(Release::V0_1_0, "fjall").await;
}

#[tokio::test]
async fn export_of_0_1_0_is_imported_with_all_its_records() {
    import_and_check::<Sled>(Release::V0_1_0).await;
    import_and_check::<Fjall>(Release::V0_1_0).await;
}

#[tokio::test]
async fn sled_store_of_0_1_1_opens_and_its_work_is_finished() {
    open_and_check::<Sled>(Release::V0_1_1, "sled").await;
}

#[tokio::test]
async fn fjall_store_of_0_1_1_opens_and_its_work_is_finished() {
    open_and_check::<Fjall>(Release::V0_1_1, "fjall").await;
}

#[tokio::test]
async fn export_of_0_1_1_is_imported_and_its_work_is_finished() {
    tokio::join!(
        Box::pin(import_and_check::<Sled>(Release::V0_1_1)),
        Box::pin(import_and_check::<Fjall>(Release::V0_1_1))
    );
}

#[tokio::test]
async fn sled_store_of_0_1_2_opens_and_its_work_is_finished() {
    open_and_check::<Sled>(Release::V0_1_2, "sled").await;
}

#[tokio::test]
async fn sled_store_of_0_1_3_opens_and_its_work_is_finished() {
    open_and_check::<Sled>(Release::V0_1_3, "sled").await;
}

#[tokio::test]
async fn fjall_store_of_0_1_2_opens_and_its_work_is_finished() {
    open_and_check::<Fjall>(Release::V0_1_2, "fjall").await;
}

#[tokio::test]
async fn fjall_store_of_0_1_3_opens_and_its_work_is_finished() {
    open_and_check::<Fjall>(Release::V0_1_3, "fjall").await;
}

#[tokio::test]
async fn export_of_0_1_2_is_imported_and_its_work_is_finished() {
    tokio::join!(
        Box::pin(import_and_check::<Sled>(Release::V0_1_2)),
        Box::pin(import_and_check::<Fjall>(Release::V0_1_2))
    );
}

#[tokio::test]
async fn export_of_0_1_3_is_imported_and_its_work_is_finished() {
    tokio::join!(
        Box::pin(import_and_check::<Sled>(Release::V0_1_3)),
        Box::pin(import_and_check::<Fjall>(Release::V0_1_3))
    );
}

#[tokio::test]
async fn sled_store_of_0_1_4_opens_and_its_work_is_finished() {
    open_and_check::<Sled>(Release::V0_1_4, "sled").await;
}

#[tokio::test]
async fn sled_store_of_0_1_5_opens_and_its_work_is_finished() {
    open_and_check::<Sled>(Release::V0_1_5, "sled").await;
}

#[tokio::test]
async fn sled_store_of_0_1_6_opens_and_its_work_is_finished() {
    open_and_check::<Sled>(Release::V0_1_6, "sled").await;
}

#[tokio::test]
async fn sled_store_of_0_1_7_opens_and_its_work_is_finished() {
    open_and_check::<Sled>(Release::V0_1_7, "sled").await;
}

#[tokio::test]
async fn sled_store_of_0_1_8_opens_and_its_work_is_finished() {
    open_and_check::<Sled>(Release::V0_1_8, "sled").await;
}

#[tokio::test]
async fn sled_store_of_0_1_9_opens_and_its_work_is_finished() {
    open_and_check::<Sled>(Release::V0_1_9, "sled").await;
}

#[tokio::test]
async fn sled_store_of_0_1_10_opens_and_its_work_is_finished() {
    open_and_check::<Sled>(Release::V0_1_10, "sled").await;
}

#[tokio::test]
async fn sled_store_of_0_2_0_opens_and_its_work_is_finished() {
    open_and_check::<Sled>(Release::V0_2_0, "sled").await;
}

#[tokio::test]
async fn sled_store_of_0_3_0_opens_and_its_work_is_finished() {
    open_and_check::<Sled>(Release::V0_3_0, "sled").await;
}

#[tokio::test]
async fn fjall_store_of_0_1_4_opens_and_its_work_is_finished() {
    open_and_check::<Fjall>(Release::V0_1_4, "fjall").await;
}

#[tokio::test]
async fn fjall_store_of_0_1_5_opens_and_its_work_is_finished() {
    open_and_check::<Fjall>(Release::V0_1_5, "fjall").await;
}

#[tokio::test]
async fn fjall_store_of_0_1_6_opens_and_its_work_is_finished() {
    open_and_check::<Fjall>(Release::V0_1_6, "fjall").await;
}

#[tokio::test]
async fn fjall_store_of_0_1_7_opens_and_its_work_is_finished() {
    open_and_check::<Fjall>(Release::V0_1_7, "fjall").await;
}

#[tokio::test]
async fn fjall_store_of_0_1_8_opens_and_its_work_is_finished() {
    open_and_check::<Fjall>(Release::V0_1_8, "fjall").await;
}

#[tokio::test]
async fn fjall_store_of_0_1_9_opens_and_its_work_is_finished() {
    open_and_check::<Fjall>(Release::V0_1_9, "fjall").await;
}

#[tokio::test]
async fn fjall_store_of_0_1_10_opens_and_its_work_is_finished() {
    open_and_check::<Fjall>(Release::V0_1_10, "fjall").await;
}

#[tokio::test]
async fn fjall_store_of_0_2_0_opens_and_its_work_is_finished() {
    open_and_check::<Fjall>(Release::V0_2_0, "fjall").await;
}

#[tokio::test]
async fn fjall_store_of_0_3_0_opens_and_its_work_is_finished() {
    open_and_check::<Fjall>(Release::V0_3_0, "fjall").await;
}

#[tokio::test]
async fn export_of_0_1_4_is_imported_and_its_work_is_finished() {
    tokio::join!(
        Box::pin(import_and_check::<Sled>(Release::V0_1_4)),
        Box::pin(import_and_check::<Fjall>(Release::V0_1_4))
    );
}

#[tokio::test]
async fn export_of_0_1_5_is_imported_and_its_work_is_finished() {
    tokio::join!(
        Box::pin(import_and_check::<Sled>(Release::V0_1_5)),
        Box::pin(import_and_check::<Fjall>(Release::V0_1_5))
    );
}

#[tokio::test]
async fn export_of_0_1_6_is_imported_and_its_work_is_finished() {
    tokio::join!(
        Box::pin(import_and_check::<Sled>(Release::V0_1_6)),
        Box::pin(import_and_check::<Fjall>(Release::V0_1_6))
    );
}

#[tokio::test]
async fn export_of_0_1_7_is_imported_and_its_work_is_finished() {
    tokio::join!(
        Box::pin(import_and_check::<Sled>(Release::V0_1_7)),
        Box::pin(import_and_check::<Fjall>(Release::V0_1_7))
    );
}

#[tokio::test]
async fn export_of_0_1_8_is_imported_and_its_work_is_finished() {
    tokio::join!(
        Box::pin(import_and_check::<Sled>(Release::V0_1_8)),
        Box::pin(import_and_check::<Fjall>(Release::V0_1_8))
    );
}

#[tokio::test]
async fn export_of_0_1_9_is_imported_and_its_work_is_finished() {
    tokio::join!(
        Box::pin(import_and_check::<Sled>(Release::V0_1_9)),
        Box::pin(import_and_check::<Fjall>(Release::V0_1_9))
    );
}

#[tokio::test]
async fn export_of_0_1_10_is_imported_and_its_work_is_finished() {
    tokio::join!(
        Box::pin(import_and_check::<Sled>(Release::V0_1_10)),
        Box::pin(import_and_check::<Fjall>(Release::V0_1_10))
    );
}

#[tokio::test]
async fn export_of_0_2_0_is_imported_and_its_work_is_finished() {
    tokio::join!(
        Box::pin(import_and_check::<Sled>(Release::V0_2_0)),
        Box::pin(import_and_check::<Fjall>(Release::V0_2_0))
    );
}

#[tokio::test]
async fn export_of_0_3_0_is_imported_and_its_work_is_finished() {
    tokio::join!(
        Box::pin(import_and_check::<Sled>(Release::V0_3_0)),
        Box::pin(import_and_check::<Fjall>(Release::V0_3_0))
    );
}

#[tokio::test]
async fn original_sled_store_that_0_1_10_wrote_to_opens_and_its_work_is_finished() {
    open_in_format::<Sled>(Release::V0_1_10, "sled-original", StoreFormat::Original).await;
}

#[tokio::test]
async fn original_sled_store_that_0_2_0_wrote_to_opens_and_its_work_is_finished() {
    open_in_format::<Sled>(Release::V0_2_0, "sled-original", StoreFormat::Original).await;
}

#[tokio::test]
async fn original_sled_store_that_0_3_0_wrote_to_opens_and_its_work_is_finished() {
    open_in_format::<Sled>(Release::V0_3_0, "sled-original", StoreFormat::Original).await;
}

#[tokio::test]
async fn original_fjall_store_that_0_1_10_wrote_to_opens_and_its_work_is_finished() {
    open_in_format::<Fjall>(Release::V0_1_10, "fjall-original", StoreFormat::Original).await;
}

#[tokio::test]
async fn original_fjall_store_that_0_2_0_wrote_to_opens_and_its_work_is_finished() {
    open_in_format::<Fjall>(Release::V0_2_0, "fjall-original", StoreFormat::Original).await;
}

#[tokio::test]
async fn original_fjall_store_that_0_3_0_wrote_to_opens_and_its_work_is_finished() {
    open_in_format::<Fjall>(Release::V0_3_0, "fjall-original", StoreFormat::Original).await;
}

#[tokio::test]
async fn embedded_jobs_of_0_1_1_are_cancelled_and_rescheduled() {
    amend_jobs::<Sled>("sled").await;
    amend_jobs::<Fjall>("fjall").await;
}

#[tokio::test]
async fn original_stores_are_converted_and_their_work_is_finished() {
    tokio::join!(
        Box::pin(convert_and_check::<Sled>(Release::V0_1_2, "sled")),
        Box::pin(convert_and_check::<Fjall>(Release::V0_1_2, "fjall")),
        Box::pin(convert_and_check::<Sled>(Release::V0_1_10, "sled-original")),
        Box::pin(convert_and_check::<Fjall>(Release::V0_1_10, "fjall-original"))
    );
}

async fn convert_and_check<E: Engine>(release: Release, name: &str) {
    let released = ReleasedStore::unpack(release, name);
    let config = EmbeddedConfig::<E>::new(released.path("store")).unwrap();
    assert!(EmbeddedStore::convert(&config).unwrap().is_some());
    assert_intact(&config, StoreFormat::Compact);
    check_store::<E>(&released, config.path()).await;
}

#[tokio::test]
async fn store_that_opens_with_the_defaults_retains_every_outcome_at_least_as_long() {
    for (release, name) in
        [(Release::V0_1_0, "sled"), (Release::V0_1_10, "sled"), (Release::V0_1_10, "sled-original")]
    {
        let released = ReleasedStore::unpack(release, name);
        let store =
            EmbeddedStore::<Sled>::open(EmbeddedConfig::new(released.path("store")).unwrap()).await.unwrap();
        let records = released.records.iter().filter_map(|(key, record)| Some((key, record.as_ref()?)));
        for (key, record) in
            records.filter(|(_, record)| matches!(record.phase, einmal::claim::Phase::Completed(_)))
        {
            let found = einmal::DedupStore::get(&store, key).await.unwrap().unwrap();
            assert!(found.phase == record.phase && found.expires_at >= record.expires_at, "{key}");
        }
    }
}

fn assert_intact<E: Engine>(config: &EmbeddedConfig<E>, format: StoreFormat) {
    let verified = EmbeddedStore::verify(config).unwrap();
    assert_eq!((verified.format, verified.findings), (Some(format), vec![]));
}

async fn amend_jobs<E: Engine>(name: &str) {
    let released = ReleasedStore::unpack(Release::V0_1_1, name);
    let store = EmbeddedStore::<E>::open(EmbeddedConfig::new(released.path("store")).unwrap()).await.unwrap();
    unfinished::amend_jobs(&store).await;
    store.close().await.unwrap();
}

async fn open_and_check<E: Engine>(release: Release, name: &str) {
    open_in_format::<E>(release, name, release.store_format()).await;
}

async fn open_in_format<E: Engine>(release: Release, name: &str, format: StoreFormat) {
    let released = ReleasedStore::unpack(release, name);
    let config = EmbeddedConfig::<E>::new(released.path("store")).unwrap();
    assert_intact(&config, format);
    check_store::<E>(&released, &released.path("store")).await;
    assert_intact(&config, format);
}

async fn import_and_check<E: Engine>(release: Release) {
    let released = ReleasedStore::unpack(release, "sled");
    let config = EmbeddedConfig::<E>::new(released.path("imported")).unwrap();
    let export = File::open(released.path("export")).unwrap();
    let imported = EmbeddedStore::import(&config, export, Incomplete::Refuse).unwrap();
    assert_eq!((imported.user_entries, imported.missing), (3, vec![]));
    assert_intact(&config, StoreFormat::Compact);
    check_store::<E>(&released, &released.path("imported")).await;
}

async fn check_store<E: Engine>(released: &ReleasedStore, path: &Path) {
    // By default, the time since the release would extend each record, so that they could not be compared.
    let config = EmbeddedConfig::builder(path).count_downtime(true).build().unwrap();
    let open = async || EmbeddedStore::<E>::open(config.clone()).await.unwrap();
    let store = open().await;
    check_all_records(&store, released, ClaimOwners::Dead).await;

    // The user's trees must keep their contents and their next sequence number.
    let (stock, ledger) = (store.view("Lager").unwrap(), store.view("ledger").unwrap());
    assert_eq!(stock.get("Äpfel".as_bytes()).unwrap().unwrap(), "7");
    let key = DedupKey::new(Scope::new("inbox").unwrap(), MessageId::new("2").unwrap());
    let claim = acquire(&store, &key).await;
    let mut tx = store.begin(&claim).await.unwrap();
    tx.append("ledger", "sold today").unwrap();
    store.commit(tx, &claim, None).await.unwrap();
    let entries = [(1u64, "sold"), (2, "sold again"), (3, "sold today")];
    let entries = entries.map(|(number, text)| (number.to_be_bytes().to_vec().into(), text.into()));
    assert_eq!(ledger.scan(None, 9).unwrap(), entries);
    if released.release != Release::V0_1_0 {
        unfinished::finish(&store, released).await;
    }
    store.close().await.unwrap();
    open().await.close().await.unwrap();
}
