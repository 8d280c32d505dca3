//! The table of incidents: each scenario is written once, and runs over every way in. A new way in gets a column.
//!
//! Every cell ends with the same checks: each message has one row and one receipt, ordered keys are in order, nothing
//! is unsettled, stored or dead-lettered, and health has no issue left.

mod checks;
mod scenarios;

/// What a cell expects beyond the common checks.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Cell {
    /// Nothing more.
    Once,
    /// A failed message is acknowledged and waits in the store, until it succeeds or is dead-lettered.
    Store,
    /// The sender gets an error and retries, so stored retries, dead letters and redrives can't apply.
    Sender,
    /// The message delays no other.
    Free,
    /// The message delays only the later messages of its key.
    Key,
    /// The attempt delays the whole loop until its time limit of 50 s.
    Loop,
    /// Einmal's time limit can't apply, because it never cancels the handler of a route. Health reports the
    /// running handler, which has its own timeout and delays no other.
    Own,
    /// No handler starts.
    Holds,
    /// A pause can't apply, because the sender waits for the handler. Handlers still run, and the operator is told so.
    Runs,
}

macro_rules! incidents {
    (@row $scenario:ident [$($source:ident)+] [$($cell:ident)+]) => {
        #[allow(non_snake_case, reason = "the tests are named after the variants")]
        mod $scenario {$(
            #[test]
            fn $source() {
                crate::operating::run(crate::operating::Source::$source, async |shop| {
                    let count = super::scenarios::$scenario(shop, super::Cell::$cell).await;
                    super::checks::assert_recovered(shop, count).await;
                });
            }
        )+}
    };
    ($columns:tt $($scenario:ident $cells:tt)+) => {$(
        incidents!(@row $scenario $columns $cells);
    )+};
}

#[rustfmt::skip]
incidents! {
                               [Kafka RabbitMq Nats  Sqs   Mqtt  KafkaLoop RabbitLoop Wait   Accept Route  Jobs ]
    duplicates_and_kills       [Once  Once     Once  Once  Once  Once      Once       Once   Once   Once   Once ]
    service_fails_for_an_hour  [Store Store    Store Store Store Store     Store      Sender Store  Sender Store]
    one_poison_message         [Key   Free     Free  Free  Key   Key       Free       Free   Key    Free   Key  ]
    three_poison_messages      [Key   Free     Free  Free  Key   Key       Free       Free   Key    Free   Key  ]
    poison_message_for_a_day   [Store Store    Store Store Store Store     Store      Sender Store  Sender Store]
    hanging_message            [Key   Free     Free  Free  Key   Loop      Loop       Free   Key    Own    Key  ]
    database_outage            [Once  Once     Once  Once  Once  Once      Once       Once   Once   Once   Once ]
    pause_and_resume           [Holds Holds    Holds Holds Holds Holds     Holds      Runs   Holds  Runs   Holds]
    shutdown_under_load        [Once  Once     Once  Once  Once  Once      Once       Once   Once   Once   Once ]
    error_is_found_and_fixed   [Store Store    Store Store Store Store     Store      Sender Store  Sender Store]
}
