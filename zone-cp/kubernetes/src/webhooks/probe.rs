//! Checks that the API server can call the webhooks. It creates an object in a dry run, which one webhook must mark.
//!
//! That webhook has the same Service, port and CA as the others. A Pod would not do, because the control plane may not create Pods.

use std::{sync::Arc, time::Duration};

use kube::{
    Api, Client, Error, ResourceExt,
    api::{DynamicObject, PostParams},
};
use parking_lot::Mutex;
use serde_json::json;
use tracing::{Dispatch, instrument::WithSubscriber, warn};
use ursa_diagnosis::{CheckFinding, CheckStatus, FindingCode};
use ursa_model::{Kind, ZoneName};
use ursa_plane::ControlPlaneProcess;
use ursa_runtime::{
    Backoff,
    error::ErrorChain,
    lease::{Deadline, within},
    tasks::TaskExitPolicy,
};
use ursa_state::events::{EventReason, EventRecorder, EventSubject, NewEvent};

use crate::{Config, admission::PROBE_NAME};

/// Interval between probes that succeed, and the timeout of one probe. No event announces a new rule of a firewall.
const INTERVAL: Duration = Duration::from_secs(10);
/// Probes must fail for this long before they are reported, because a new Pod needs a moment to join its Service.
const GRACE: Duration = Duration::from_secs(12);
/// Minimum interval between the events of one outage.
const REPEAT: Duration = Duration::from_secs(60);

struct Prober {
    client: Client,
    config: Config,
    /// The finding for the health check. `None` while the webhooks work.
    finding: Mutex<Option<CheckFinding>>,
}

fn unknown(why: &str) -> CheckFinding {
    let message = format!("It is not known whether the Kubernetes API server can call the zone's webhooks: {why}");
    CheckFinding::new(CheckStatus::Unknown, message, "").code(FindingCode::WebhooksUnreachable)
}

/// Adds the check to the host, and starts the task that probes.
pub(crate) fn start(client: &Client, config: &Config, zone: &ZoneName, host: &ControlPlaneProcess) {
    let prober = Arc::new(Prober::new(client.clone(), config.clone()));
    let (checked, zone, events) = (prober.clone(), EventSubject::zone(zone.as_str()), host.events.clone());
    host.add_check("webhooks", move || Vec::from_iter(checked.finding.lock().clone()));
    host.tasks.spawn("webhooks-probe", TaskExitPolicy::Ignore, |cancel| async move {
        cancel.run_until_cancelled(Box::pin(prober.run(zone, events))).await;
    });
}

impl Prober {
    fn new(client: Client, config: Config) -> Self {
        let finding = Mutex::new(Some(unknown("no dry run has succeeded yet")));
        Self { client, config, finding }
    }

    /// Probes until it is dropped.
    async fn run(&self, zone: EventSubject, events: EventRecorder) {
        let mut backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(2));
        let (mut grace, mut next_event) = (Deadline::after(GRACE), Deadline::after(Duration::ZERO));
        loop {
            let Some(finding) = self.probe().await else {
                *self.finding.lock() = None;
                backoff.reset();
                Deadline::after(INTERVAL).passed().await;
                grace.renew(GRACE);
                continue;
            };
            if grace.has_passed() {
                if finding.verdict == CheckStatus::Failed && next_event.has_passed() {
                    let message = format!("{}. {}", finding.message, finding.advice);
                    warn!("{message}");
                    events.record(NewEvent::new(EventReason::WebhooksUnreachable, zone.clone(), message));
                    next_event.renew(REPEAT);
                }
                *self.finding.lock() = Some(finding);
            }
            Deadline::after(backoff.next_delay()).passed().await;
        }
    }

    /// Makes one dry run. Returns `None` if the webhook has answered.
    async fn probe(&self) -> Option<CheckFinding> {
        let resource = self.config.group().resource(Kind::MeshTimeout);
        let api = Api::<DynamicObject>::namespaced_with(self.client.clone(), &self.config.namespace, &resource);
        let mut object = DynamicObject::new("ursa-webhook-probe", &resource).data(json!({"spec": {}}));
        object.labels_mut().insert(PROBE_NAME.into(), "sent".into());
        let dry_run = PostParams {
            dry_run: true,
            ..PostParams::default()
        };
        // Disable the logging of kube, which would log an error for each failed probe.
        let create = api.create(&dry_run, &object).with_subscriber(Dispatch::none());
        Some(match within(INTERVAL, create).await {
            Ok(Ok(created)) if created.labels().get(PROBE_NAME) != object.labels().get(PROBE_NAME) => return None,
            // The task that registers the webhooks reports why they are missing.
            Ok(Ok(_)) => unknown("they are not registered"),
            Ok(Err(Error::Api(status))) if status.code >= 500 && status.message.contains(PROBE_NAME) => self.failed(&status.message),
            Ok(Err(error)) => unknown(&format!("the dry run of a MeshTimeout failed: {}", ErrorChain(&error))),
            Err(_) => unknown("it does not answer a dry run"),
        })
    }

    /// Builds the finding for the API server's error. Only its text tells a wrong certificate from a closed port.
    fn failed(&self, error: &str) -> CheckFinding {
        let Config {
            namespace,
            service,
            webhooks,
            ..
        } = &self.config;
        let advice = match error.contains("x509") {
            true => format!("A replica has another CA. Run `kubectl -n {namespace} rollout restart deployment {service}`"),
            false => format!(
                "Let the API server reach port {} of the control plane's Pods, or set the chart value `controlPlane.webhooks.port` to an open \
                 port, such as 10250. If it has no route to Pods, set `controlPlane.hostNetwork=true`",
                webhooks.address.port()
            ),
        };
        let why = error.rsplit_once("failed to call webhook: ").map_or(error, |(_, why)| why);
        let message = format!(
            "The Kubernetes API server cannot call the zone's webhooks, so it refuses new Pods of the mesh and accepts invalid policies: {why}"
        );
        CheckFinding::new(CheckStatus::Failed, message, advice).code(FindingCode::WebhooksUnreachable)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::watch::tests::client;

    const CLOSED: &str =
        r#"Internal error occurred: failed calling webhook "probe.ursa.io": failed to call webhook: context deadline exceeded"#;

    fn created(mark: &str) -> (u16, String) {
        (201, json!({"metadata": {"labels": {PROBE_NAME: mark}}}).to_string())
    }

    fn failure(code: u16, message: &str) -> (u16, String) {
        (code, json!({"status": "Failure", "message": message, "code": code}).to_string())
    }

    /// Probes an API server that gives each answer so many times. Returns the finding after `seconds`, and whether there was an event.
    async fn after(seconds: u64, answers: &[((u16, String), usize)]) -> (Option<CheckFinding>, bool) {
        let answers = answers.iter().flat_map(|(answer, times)| vec![answer.clone(); *times]);
        let prober = Prober::new(client(answers.collect()), Config::default());
        let (events, mut reports) = EventRecorder::new();
        within(
            Duration::from_secs(seconds),
            Box::pin(prober.run(EventSubject::zone("east"), events)),
        )
        .await
        .unwrap_err();
        (prober.finding.into_inner(), reports.try_recv().is_ok())
    }

    #[tokio::test(start_paused = true)]
    async fn unreachable_webhook_port_fails_the_check_and_names_chart_values() {
        let outage = |length| [(created("answered"), 1), (failure(500, CLOSED), length), (created("answered"), 100)];
        let (finding, has_event) = after(30, &outage(100)).await;
        let CheckFinding { verdict, advice, .. } = finding.unwrap();
        assert_eq!((verdict, has_event), (CheckStatus::Failed, true));
        assert!(
            ["port 5443", "controlPlane.webhooks.port", "controlPlane.hostNetwork"]
                .iter()
                .all(|part| advice.contains(part))
        );
        assert_eq!(after(300, &outage(100)).await, (None, true));
        assert_eq!(after(30, &outage(3)).await, (None, false));
    }

    #[tokio::test(start_paused = true)]
    async fn dry_run_that_misses_the_webhook_gives_an_unknown_status() {
        let of_another = failure(500, r#"failed calling webhook "other.example.com""#);
        for answers in [
            (created("sent"), 100),
            (of_another, 100),
            (failure(403, "no"), 100),
            (created(""), 0),
        ] {
            let (finding, has_event) = after(40, &[(created("answered"), 1), answers]).await;
            assert_eq!((finding.unwrap().verdict, has_event), (CheckStatus::Unknown, false));
        }
    }
}
