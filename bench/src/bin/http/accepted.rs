//! The time to a 202 while the worker runs, beside the time to a kept response.
//!
//! Clients that only wait for a 202 can get ahead of the worker, which makes the 202 look cheap. So the table says how
//! much had not run when they stopped, and a cell counts only once all of that has.

use std::time::Duration;

use anyhow::{Result, ensure};
use einmal_bench::{Spread, now, rate};

use crate::load::{Clients, Keys, Told};
use crate::server::{self, Subject};
use crate::{Args, Server, WARM_UP, is_there};

/// The most that the p99 of a 202 may be, in those of a kept response: on fjall, at 64 connections.
const TARGET: f64 = 1.5;
/// A worker that does nothing for so long has left work undone.
const STANDSTILL: Duration = Duration::from_secs(30);

struct Cell {
    told: Told,
    /// Requests that were answered and had not run when the last one was.
    behind: u64,
}

pub(crate) async fn measure(args: &Args) -> Result<()> {
    println!(
        "| connections | what | answer | requests/s: median [lowest to highest] | p50, µs | p99, µs | p99 ÷ kept | not run at the end |\n\
         |---|---|---|---|---|---|---|---|"
    );
    for subject in args.subjects.iter().copied().filter(|it| *it != Subject::Bare && is_there(it)) {
        for connections in args.connections.iter().copied() {
            let (mut kept, mut accepted) = (Vec::new(), Vec::new());
            for round in 0..args.rounds {
                // What comes first in one round comes last in the next.
                for accepts in [round % 2 == 1, round % 2 == 0] {
                    let cells = if accepts { &mut accepted } else { &mut kept };
                    cells.push(cell(args, subject, connections, accepts).await?);
                }
            }
            let ratios = accepted.iter().zip(&kept).map(|(it, kept)| it.told.p99_us / kept.told.p99_us);
            let mut ratio = shown(ratios, 2);
            if (subject, connections) == (Subject::Fjall, 64) {
                ratio = format!("{ratio}, target ≤ {TARGET}");
            }
            for (answer, cells, ratio) in [("kept", &kept, ""), ("202", &accepted, &*ratio)] {
                let of = |figure: fn(&Cell) -> f64| shown(cells.iter().map(figure), 0);
                println!(
                    "| {connections} | {} | {answer} | {} | {} | {} | {ratio} | {} |",
                    subject.what(),
                    of(|cell| rate(cell.told.answered, cell.told.seconds)),
                    of(|cell| cell.told.p50_us),
                    of(|cell| cell.told.p99_us),
                    of(|cell| rate(cell.behind, 1.0)),
                );
            }
        }
        if subject == Subject::Postgres {
            server::clean(false).await?;
        }
    }
    Ok(())
}

fn shown(values: impl Iterator<Item = f64>, digits: usize) -> String {
    Spread::of(values).map_or_else(String::new, |spread| spread.text(digits))
}

async fn cell(args: &Args, subject: Subject, connections: usize, accepts: bool) -> Result<Cell> {
    if subject == Subject::Postgres {
        server::clean(true).await?;
    }
    let place = tempfile::tempdir_in(&args.dir)?;
    let server = Server::start(subject, accepts, place.path())?;
    let mut clients = Clients::connect(server.address, connections).await?;
    let keys = if accepts { Keys::accepted() } else { Keys::fresh(u64::MAX) }.at(args.rate);
    let warm_up = clients.run(&keys, WARM_UP).await?;
    let told = clients.run(&keys, Duration::from_secs_f64(args.seconds)).await?;

    let (sent, mut done, mut since) = (warm_up.answered + told.answered, server.done().await?, now());
    let behind = sent.saturating_sub(done.unique);
    while done.unique < sent && since.elapsed() < STANDSTILL {
        tokio::time::sleep(Duration::from_millis(20)).await;
        let before = std::mem::replace(&mut done, server.done().await?);
        if done.unique > before.unique {
            since = now();
        }
    }
    ensure!(
        (done.handled, done.unique) == (sent, sent),
        "{sent} requests, and the handler ran {} times for {} keys",
        done.handled,
        done.unique
    );
    Ok(Cell { told, behind })
}
