//! A loop of HTTP calls in a Pod, which goes on while the test disturbs something. The caller records each result in a file, so the
//! results do not depend on a connection to the API server.
use super::namespace::TestNamespace;
use super::polling::{CommandFailure, wait};

/// The results of the calls so far.
#[derive(Debug)]
pub struct PodCallCounts {
    pub succeeded: usize,
    /// The time, the caller, the URL and the error message of each failed call.
    pub failures: Vec<String>,
    has_ended: bool,
}

impl PodCallCounts {
    fn total(&self) -> usize {
        self.succeeded + self.failures.len()
    }
}

/// A running loop of calls, one at a time and at most 10 in a second. It ends with [`PodCallLoop::stop`], or with its Pod.
#[must_use]
pub struct PodCallLoop<'a> {
    namespace: &'a TestNamespace<'a>,
    pod: String,
    file: String,
}

impl TestNamespace<'_> {
    /// Starts calls to `url` from the container `app` of `pod`, and returns after the first one has ended.
    pub async fn keep_calling(&self, pod: &str, url: &str) -> PodCallLoop<'_> {
        let file = format!("/tmp/calls-{:x}", rand::random::<u32>());
        let call = format!(
            "if said=$(wget -q -O /dev/null '{url}' 2>&1); then echo ok; else echo $(busybox date +%T) {}/{pod} '{url}' $said; fi",
            self.name
        );
        let script = format!("(until [ -e {file}.stop ]; do {call}; sleep 0.1; done; echo end) >{file} 2>&1 </dev/null &");
        self.exec(pod, &script).run().await;
        let calls = PodCallLoop {
            namespace: self,
            pod: pod.to_owned(),
            file,
        };
        calls.at_least(1).await;
        calls
    }
}

impl PodCallLoop<'_> {
    /// Waits until `count` calls have ended since the start, whatever their results. The deadline applies to each 100 calls.
    pub async fn at_least(&self, count: usize) {
        for count in (100..count).step_by(100).chain([count]) {
            self.wait_for(&format!("{count} calls have ended"), |tally| tally.total() >= count)
                .await;
        }
    }

    /// Waits for 20 more calls, so that the calls outlast what the test did before. Then it stops the loop, and returns all results.
    pub async fn stop(self) -> PodCallCounts {
        let before = self.wait_for("the results of the calls", |_| true).await.total();
        self.at_least(before + 20).await;
        self.namespace.exec(&self.pod, &format!(": >{}.stop", self.file)).run().await;
        self.wait_for("the last call has ended", |tally| tally.has_ended).await
    }

    /// Stops the loop as [`Self::stop`] does, and asserts that no call has failed.
    pub async fn assert_none_failed(self) {
        let PodCallCounts { succeeded, failures, .. } = self.stop().await;
        assert!(
            failures.is_empty(),
            "{} calls failed, {succeeded} succeeded: {failures:#?}",
            failures.len()
        );
    }

    async fn wait_for(&self, what: &str, accept: impl Fn(&PodCallCounts) -> bool) -> PodCallCounts {
        let read = self.namespace.exec(&self.pod, &format!("cat {}", self.file));
        let check = async || {
            let results = read.output().await?.stdout;
            let failures = results.lines().filter(|line| !["ok", "end"].contains(line));
            let tally = PodCallCounts {
                succeeded: results.lines().filter(|line| *line == "ok").count(),
                failures: failures.map(str::to_owned).collect(),
                has_ended: results.ends_with("end\n"),
            };
            if accept(&tally) {
                Ok(tally)
            } else {
                Err(CommandFailure(format!("{tally:?}")))
            }
        };
        wait(what).until(check).await
    }
}
