//! Detects dead-letter hooks that form a cycle, in which one failing job would make new jobs without end.

use std::collections::HashMap;

use einmal::InvalidSetting;

/// The hook of each job queue that has one, by name. They form no cycle.
#[derive(Default)]
pub(crate) struct Hooks(HashMap<String, String>);

impl Hooks {
    /// Records that the dead letters of `queue` make jobs in `hook`.
    pub(crate) fn add(&mut self, queue: &str, hook: &str) -> Result<(), InvalidSetting> {
        let mut path = vec![queue];
        let mut next = Some(hook);
        while let Some(name) = next {
            path.push(name);
            if name == queue {
                let problem = format!("forms a cycle ({}): remove one of these calls", path.join(" -> "));
                return Err(InvalidSetting::new("on_dead_letter", problem));
            }
            next = self.0.get(name).map(String::as_str);
        }
        self.0.insert(queue.to_owned(), hook.to_owned());
        Ok(())
    }
}
