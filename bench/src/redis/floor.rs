//! The least that a store does whose verbs are scripts, and whose outcomes `WAITAOF` vouches for.
//!
//! As in the store, the calls that wait become one run of a script, and claims have a connection of their own. But a record is
//! a token or a result: it has no lease, fence, counters or time. Repeats are read by a plain `MGET`.

use anyhow::{Context, Result};
use redis::aio::MultiplexedConnection;
use redis::cmd;
use tokio::sync::{mpsc, oneshot};

use super::ByHand;

const CLAIM: &str = "local new = {}
for i, key in ipairs(KEYS) do new[i] = redis.call('SET', key, ARGV[i], 'NX', 'PX', '30000') and '' end
return new";
const COMPLETE: &str = "local done = {}
for i, key in ipairs(KEYS) do
    done[i] = redis.call('GET', key) == string.sub(ARGV[i], 1, 16) and redis.call('SET', key, ARGV[i], 'PX', '86400000') and ''
end
return done";
const TOKEN: &[u8] = &[0; 16];

/// A key, its value, and who waits to hear whether it was written or found.
type Call = (String, Vec<u8>, oneshot::Sender<bool>);

/// Its callers' side.
#[derive(Clone, Debug)]
pub struct Floor {
    claims: mpsc::UnboundedSender<Call>,
    outcomes: mpsc::UnboundedSender<Call>,
    reads: mpsc::UnboundedSender<Call>,
}

#[allow(clippy::missing_errors_doc, reason = "each call fails when the server does")]
impl Floor {
    /// Connects.
    pub async fn connect(address: &str) -> Result<Self> {
        let lane = async |script| {
            let (sender, calls) = mpsc::unbounded_channel();
            tokio::spawn(serve(ByHand::connect(address).await?.0, script, calls));
            anyhow::Ok(sender)
        };
        Ok(Self {
            claims: lane(Some(CLAIM)).await?,
            outcomes: lane(Some(COMPLETE)).await?,
            reads: lane(None).await?,
        })
    }

    /// Whether the key was new.
    pub async fn claim(&self, id: String) -> Result<bool> {
        ask(&self.claims, id, TOKEN.to_vec()).await
    }

    /// Whether the key was claimed.
    pub async fn complete(&self, id: String, result: &[u8]) -> Result<bool> {
        ask(&self.outcomes, id, [TOKEN, result].concat()).await
    }

    /// Whether the key is there.
    pub async fn has(&self, id: String) -> Result<bool> {
        ask(&self.reads, id, Vec::new()).await
    }
}

async fn ask(lane: &mpsc::UnboundedSender<Call>, key: String, value: Vec<u8>) -> Result<bool> {
    let (answer, answered) = oneshot::channel();
    let _ = lane.send((key, value, answer));
    answered.await.context("a call of the floor has failed")
}

async fn serve(
    mut redis: MultiplexedConnection,
    script: Option<&str>,
    mut calls: mpsc::UnboundedReceiver<Call>,
) -> Result<()> {
    let hash: Option<String> = match script {
        Some(script) => Some(cmd("SCRIPT").arg("LOAD").arg(script).query_async(&mut redis).await?),
        None => None,
    };
    let mut waiting = Vec::new();
    while calls.recv_many(&mut waiting, 1024).await > 0 {
        let (keys, values): (Vec<_>, Vec<_>) = waiting.iter().map(|(key, value, _)| (key, value)).unzip();
        let answers: Vec<Option<Vec<u8>>> = match &hash {
            Some(hash) => {
                cmd("EVALSHA").arg(hash).arg(keys.len()).arg(keys).arg(values).query_async(&mut redis).await?
            }
            None => cmd("MGET").arg(keys).query_async(&mut redis).await?,
        };
        if script == Some(COMPLETE) {
            cmd("WAITAOF").arg(1).arg(0).arg(0).exec_async(&mut redis).await?;
        }
        for ((.., caller), answer) in waiting.drain(..).zip(answers) {
            let _ = caller.send(answer.is_some());
        }
    }
    Ok(())
}
