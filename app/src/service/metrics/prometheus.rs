//! Installs the Prometheus recorder from which a service serves `/metrics`.

use std::sync::OnceLock;
use std::time::Duration;

use metrics_exporter_prometheus::{Matcher, PrometheusBuilder, PrometheusHandle};

use super::describe_all;
use crate::service::wiring::Part;

/// Histogram buckets in seconds, from a quick look-up to the default `time_limit` of a handler.
const BUCKETS: [f64; 15] =
    [0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 60.0, 300.0];
/// How often the recorder's upkeep runs. Until then, the recorder retains every histogram sample in memory.
const UPKEEP_INTERVAL: Duration = Duration::from_secs(5);

/// Returns the recorder that all services of this process share, or `None` if the program has installed its own.
pub(crate) fn recorder() -> Option<&'static PrometheusHandle> {
    static RECORDER: OnceLock<Option<PrometheusHandle>> = OnceLock::new();
    let install = || {
        let builder =
            PrometheusBuilder::new().set_buckets_for_metric(Matcher::Suffix("_seconds".to_owned()), &BUCKETS);
        let recorder = builder.ok().and_then(install_globally);
        if recorder.is_none() {
            tracing::info!(
                "/metrics is not served, because the program has installed its own metrics recorder"
            );
        }
        describe_all();
        recorder
    };
    RECORDER.get_or_init(install).as_ref()
}

fn install_globally(builder: PrometheusBuilder) -> Option<PrometheusHandle> {
    let recorder = builder.build_recorder();
    let handle = recorder.handle();
    match metrics::set_global_recorder(recorder) {
        Ok(()) => Some(handle),
        #[cfg(feature = "metrics-0_25")]
        Err(refused) => super::forwarder::also_record_into(refused.0).then_some(handle),
        #[cfg(not(feature = "metrics-0_25"))]
        Err(_) => None,
    }
}

pub(crate) fn upkeep(recorder: &'static PrometheusHandle) -> Part {
    let run = async move {
        loop {
            tokio::time::sleep(UPKEEP_INTERVAL).await;
            recorder.run_upkeep();
        }
    };
    ("the metrics recorder".to_owned(), Box::pin(run))
}
