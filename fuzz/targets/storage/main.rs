//! Reads records, queue entries, the embedded store's log and imports. What is written must read back, a torn end of
//! the log must recover, and no damage may cause a panic or a huge allocation.
//!
//! The first byte of the input selects the check.

#![no_main]

mod entries;
mod import;
mod log;
mod store;

use einmal_fuzz::{block_on, seeds};

libfuzzer_sys::fuzz_target!(init: write_seeds(), |input: &[u8]| match input {
    [0, rest @ ..] => entries::check_record(rest),
    [1, rest @ ..] => block_on(entries::check_dead_letter(rest)),
    [2, rest @ ..] => block_on(entries::check_raw_entry(rest)),
    [3, flags, rest @ ..] => block_on(import::check(*flags, rest)),
    [4, high, low, rest @ ..] => block_on(log::check_torn(u16::from_be_bytes([*high, *low]).into(), rest)),
    [5, file, high, low, rest @ ..] => {
        block_on(log::check_damaged(*file, u16::from_be_bytes([*high, *low]).into(), rest));
    }
    _ => {}
});

fn write_seeds() {
    let sample = &*store::SAMPLE;
    let messages = seeds::captured_messages().into_iter().step_by(10).map(String::into_bytes);
    let messages: Vec<_> = messages.filter(|message| message.len() < 1000).collect();
    let frames = import::unsealed(&sample.export);

    let mut all = vec![vec![4, 1, 0], vec![4, 2, 0, 7], vec![5, 0, 0, 40, 7], vec![5, 1, 0, 9, 7]];
    all.extend(sample.records.iter().map(|record| [&[0], &postcard::to_vec(record).unwrap()[..]].concat()));
    for message in &messages {
        all.push([&[1], &message[..]].concat());
        all.push([&[2], &block_on(entries::encoded(message))[..]].concat());
    }
    all.extend([0, import::INCOMPLETE].map(|flags| [&[3, flags], &frames[..]].concat()));
    all.push([&[3, import::RAW], &sample.export[..]].concat());
    seeds::write("storage", all);
}
