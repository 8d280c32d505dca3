//! Tests that the crashes of a message that keeps finishing steps are no crash loop.

use std::sync::atomic::{AtomicUsize, Ordering};

use einmal::{Answer, FailReason};
use einmal_testkit::Method;

use super::*;

const PARTS: usize = 20;

/// A message with one step for each of its parts.
#[derive(Clone)]
struct Import {
    clock: ManualClock,
    store: TestStore,
    lanes: Lanes,
    dead_letters: MemoryDeadLetters,
    journal: Journal,
    /// The handler hangs in the part with this index.
    hangs_at: Arc<AtomicUsize>,
}

impl Import {
    fn new(lanes: Lanes) -> Self {
        let clock = ManualClock::new();
        Self {
            store: store(&clock),
            clock,
            lanes,
            dead_letters: MemoryDeadLetters::default(),
            journal: Journal::default(),
            hangs_at: Arc::default(),
        }
    }

    async fn handle(self, context: Context) -> Result<(), Failure> {
        let steps = context.steps();
        for part in 0..PARTS {
            steps.run(&part.to_string(), |_| self.import_part(part)).await?;
        }
        Ok(())
    }

    async fn import_part(&self, part: usize) -> Result<(), Failure> {
        if part == self.hangs_at.load(Ordering::Relaxed) {
            self.journal.append("hangs");
            std::future::pending::<()>().await;
        }
        self.journal.append("imported");
        Ok(())
    }

    fn start_worker(&self) -> RunningWorker {
        let import = self.clone();
        let handler = move |context: Context| import.clone().handle(context);
        start(self.store.clone(), handler, settings(&self.clock, &self.dead_letters), config(self.lanes))
    }

    /// Kills one worker for each element of `new_steps`, after it has finished that many new steps.
    async fn crash_after(&self, new_steps: &[usize]) {
        for count in new_steps {
            self.hangs_at.fetch_add(*count, Ordering::Relaxed);
            let hangs = self.journal.count("hangs") + 1;
            let mut running = self.start_worker();
            running.source.push(delivery(0, "import"));
            drive(&self.clock, self.journal.wait_count("hangs", hangs)).await;
            running.kill().await;
            run_until_idle().await;
            self.clock.advance(LEASE);
        }
    }

    /// Delivers the message to a handler that no longer hangs, and returns the reasons of the dead letters.
    async fn finish(&self, running: &mut RunningWorker) -> Vec<&'static str> {
        self.hangs_at.store(PARTS, Ordering::Relaxed);
        let handle = running.source.push(delivery(0, "import"));
        assert_eq!(drive(&self.clock, handle.wait()).await, Settlement::Settled);
        self.dead_letters.published().iter().map(|dead_letter| dead_letter.reason.code()).collect()
    }
}

#[tokio::test]
async fn crashes_after_new_steps_are_no_crash_loop_and_the_counters_still_show_them() {
    let _serial = SERIAL.lock().await;
    for lanes in [Lanes::Partition, Lanes::Key, Lanes::None] {
        let import = Import::new(lanes);
        import.crash_after(&[1; 9]).await;
        assert_eq!(import.finish(&mut import.start_worker()).await, [""; 0], "{lanes:?}");
        assert_eq!(import.journal.count("imported"), PARTS, "{lanes:?}");
        let expected = Counters { failures: 0, interruptions: 9, crashes: 7 };
        assert_eq!(counters(&import.store, "import").await, expected, "{lanes:?}");
    }
}

#[tokio::test]
async fn only_crashes_without_a_new_step_count_towards_the_limit() {
    let _serial = SERIAL.lock().await;
    for lanes in [Lanes::Partition, Lanes::None] {
        let import = Import::new(lanes);
        // The first two are no crashes, so their steps excuse none. Three steps excuse one crash, and reset no count.
        import.crash_after(&[1, 1, 0, 0, 3, 0, 1, 0, 0]).await;
        let mut running = import.start_worker();
        assert_eq!(import.finish(&mut running).await, ["crash_loop"], "{lanes:?}");
        assert_eq!(import.dead_letters.published()[0].attempts, 9, "{lanes:?}");
        assert_eq!(running.worker.summary().dead_lettered_without_run, 1, "{lanes:?}");
    }
}

#[tokio::test]
async fn steps_from_before_a_forced_run_excuse_none_of_its_crashes() {
    let _serial = SERIAL.lock().await;
    let import = Import::new(Lanes::None);
    import.crash_after(&[0, 0, 1, 1]).await;
    import.store.force(&key("import"), 3600 * SECOND).await.unwrap();
    import.crash_after(&[0; 7]).await;
    assert_eq!(import.finish(&mut import.start_worker()).await, ["crash_loop"]);
}

#[tokio::test]
async fn store_error_while_the_progress_is_read_dead_letters_nothing() {
    let _serial = SERIAL.lock().await;
    let import = Import::new(Lanes::None);
    import.crash_after(&[1; 7]).await;
    let mut running = import.start_worker();
    run_until_idle().await;
    import.store.faults().at(Method::Get, 1, Fault::ErrorBefore);
    assert_eq!(import.finish(&mut running).await, [""; 0]);
    assert_eq!(import.store.faults().injected(Method::Get, Fault::ErrorBefore), 1);
    assert_eq!(import.journal.count("imported"), PARTS);
}

#[tokio::test]
async fn other_work_under_the_key_of_a_crash_loop_runs_only_if_the_message_made_progress() {
    let _serial = SERIAL.lock().await;
    for (new_steps, expected) in [(0, Answer::GivenUp(FailReason::CrashLoop)), (1, Answer::Ran(7))] {
        let import = Import::new(Lanes::None);
        import.crash_after(&[new_steps; 7]).await;
        let settings = settings(&import.clock, &import.dead_letters);
        let idempotent = Idempotent::new(import.store.clone(), succeed, settings).unwrap();
        let work = || std::future::ready(Ok::<u8, std::io::Error>(7));
        let result = drive(&import.clock, idempotent.run(&key("import"), None, work)).await;
        assert_eq!(result.unwrap(), expected);
        if new_steps == 0 {
            assert_eq!(import.finish(&mut import.start_worker()).await, ["crash_loop"]);
        }
    }
}

#[tokio::test]
async fn observe_counts_a_crash_loop_as_a_dead_letter() {
    let _serial = SERIAL.lock().await;
    let import = Import::new(Lanes::None);
    import.crash_after(&[0; 7]).await;
    let settings = settings(&import.clock, &import.dead_letters).mode(Mode::Observe);
    let idempotent = Idempotent::new(import.store.clone(), succeed, settings).unwrap();
    let _ = drive(&import.clock, idempotent.process(&delivery(0, "import"), &CancellationToken::new())).await;
    let observed = idempotent.observed();
    assert_eq!((observed.would_run, observed.would_dead_letter), (0, 1));
}

fn succeed(_: Context) -> std::future::Ready<Result<(), Failure>> {
    std::future::ready(Ok(()))
}
