//! Connects the job queues of a service to the consumers that they follow.

use anyhow::Context as _;
use einmal::__private::{Followed, Following};
use einmal::InvalidSetting;

/// A consumer, or else why it can't be followed.
pub(crate) type Candidate = Result<Followed, &'static str>;

/// A job queue's worker, and the names that were passed to `follows`.
pub(crate) struct Follower {
    pub(crate) name: String,
    pub(crate) worker: Following,
    pub(crate) follows: Vec<String>,
}

#[derive(Default)]
pub(crate) struct Follows {
    /// Each consumer with its scope, and each webhook with its path.
    pub(crate) candidates: Vec<(String, Candidate)>,
    pub(crate) followers: Vec<Follower>,
}

impl Follows {
    /// Call this when all parts have been built.
    pub(super) fn connect(mut self) -> anyhow::Result<()> {
        for Follower { name, worker, mut follows } in std::mem::take(&mut self.followers) {
            follows.sort_unstable();
            follows.dedup();
            let connected = self.find_all(&follows).and_then(|consumers| worker.follow(consumers));
            connected.with_context(|| format!("{name} can't start"))?;
        }
        Ok(())
    }

    fn find_all(&self, names: &[String]) -> Result<Vec<(String, Followed)>, InvalidSetting> {
        let mut consumers = Vec::new();
        for name in names {
            let found: Vec<_> = self.candidates.iter().filter(|(other, _)| other == name).collect();
            if found.is_empty() {
                return Err(self.unknown(name));
            }
            for (_, candidate) in found {
                let refusal = |reason| {
                    InvalidSetting::new(
                        "follows",
                        format!("names {name:?}, which can't be followed, because {reason}"),
                    )
                };
                consumers.push((name.clone(), candidate.clone().map_err(refusal)?));
            }
        }
        Ok(consumers)
    }

    fn unknown(&self, name: &str) -> InvalidSetting {
        let names: Vec<_> = self.candidates.iter().map(|(name, _)| name).collect();
        let problem = format!(
            "names {name:?}, which this service does not run: pass the scope of a consumer or the path of a webhook. \
             This service has {names:?}"
        );
        InvalidSetting::new("follows", problem)
    }
}
