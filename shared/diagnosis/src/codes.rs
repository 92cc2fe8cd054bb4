//! The table of the codes of findings: what each means, and whether it reaches the receivers of notifications.
//!
//! Users route and filter by these codes, so a code keeps its name. `docs/reference/findings.md` is generated from the table.

use self::AlarmTrigger::{AsWarning, Failures, Never, Warnings};

/// Which findings with a code open an alarm.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AlarmTrigger {
    /// A failure is sent as critical. A warning is not sent.
    Failures,
    /// A failure is sent as critical, and a warning as a warning.
    Warnings,
    /// A failure and a warning are both sent as a warning.
    AsWarning,
    /// Nothing is sent, for this reason.
    Never(&'static str),
}

const ADVICE: &str = "it can wait";
const CHOSEN: &str = "a user chose it";
const CLIENT: &str = "only `ursactl` sees it";
const BY_CALLS: &str = "failing calls have their own alarm";

macro_rules! codes {
    ($($variant:ident $name:literal $sent:expr, $meaning:literal;)*) => {
        /// The kind of problem that a finding or an alarm reports.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        pub enum FindingCode {
            $(#[doc = $meaning] $variant,)*
        }

        impl FindingCode {
            pub const ALL: &[Self] = &[$(Self::$variant,)*];

            const fn row(self) -> (&'static str, AlarmTrigger, &'static str) {
                match self {
                    $(Self::$variant => ($name, $sent, $meaning),)*
                }
            }
        }
    };
}

codes! {
    // Calls
    CallsFail "calls-fail" Failures, "Calls to a service fail";
    CallsDenied "calls-denied" Failures, "The mesh denies calls that it allowed before";
    CallsSlow "calls-slow" AsWarning, "Calls to a service are much slower than usual";
    InstanceFailing "instance-failing" AsWarning, "Callers avoid an instance that fails more often than the others";
    InstanceSlow "instance-slow" Never(ADVICE), "Callers avoid an instance that is slower than the others";
    Calls "calls" Never(BY_CALLS), "Some calls have failed, or a zone's calls are not known";
    Handshakes "handshakes" Never(ADVICE), "Callers arrive without the mesh's TLS";

    // Zones
    ZoneOffline "zone-offline" Failures, "A zone is not connected";
    IngressDown "ingress-down" Failures, "Other zones cannot call a zone";
    Zones "zones" Never(CHOSEN), "A zone is disabled or has not joined, or there is none";
    HiddenZones "hidden-zones" Failures, "A hidden zone has no tunnel, or its relay cannot tell it apart";
    ZoneChecks "zone-checks" Never("its open alarms stay open"), "A zone's own checks are not known";
    Changes "changes" Never("it passes, or its cause is sent"), "A zone lacks the newest revision";
    VirtualIps "virtual-ips" Failures, "Real addresses lie in the ranges of virtual IPs";
    Recovery "recovery" Never(ADVICE), "A zone recovers its data, or could not recover all of it";
    Deletions "deletions" Failures, "A deletion waits for your decision";

    // Proxies
    ProxiesCutOff "proxies-cut-off" AsWarning, "No proxy of a zone reaches its control plane";
    ProxiesOffline "proxies-offline" AsWarning, "All instances of a workload are offline";
    ProxiesBehind "proxies-behind" AsWarning, "Proxies do not run their newest configuration";
    InstanceOffline "instance-offline" Never(BY_CALLS), "An instance is offline, and its workload has others";
    Connections "connections" Never(BY_CALLS), "Proxies work only in part, or their state is not known";
    LostProxies "lost-proxies" Never(BY_CALLS), "A proxy was lost in the last hour";
    Configuration "configuration" Never("it becomes `proxies-behind`"), "An Envoy refuses its configuration";
    ProxiesRefused "proxies-refused" Never("anybody who reaches the port can cause it"), "A control plane has refused a proxy in the last hour, and it has not connected since";
    StoredConfig "stored-config" Never("the outage is over"), "Proxies have started from their stored configuration, and connected in the last day";
    StaleConfigs "stale-configs" Failures, "A proxy can neither update nor remove its stored configuration";
    Versions "versions" Never(ADVICE), "Proxies are older than their control plane";
    Module "module" Never(ADVICE), "The Envoys of proxies lack Ursa's module";
    Addresses "addresses" Never(BY_CALLS), "A machine lacks the address of its Dataplane";
    HotRestarts "hot-restarts" Warnings, "A sidecar measures no latency since a failed hot restart";
    Collectors "collectors" Never(ADVICE), "Proxies cannot send spans, logs or metrics";

    // Kubernetes
    Kubernetes "kubernetes" Failures, "The API server does not answer, or Pods lack a working sidecar";
    WebhooksUnreachable "webhooks-unreachable" Failures, "A cluster's API server cannot call the zone's admission webhooks";
    Webhooks "webhooks" Failures, "A cluster's admission webhooks are missing, or were restored";
    Protocols "protocols" Never(ADVICE), "Ports of Services have no protocol, so failed requests are not counted";
    Objects "objects" Failures, "An object is invalid or unreadable, or zone sync refuses it";

    // Policies
    Guards "guards" Failures, "A policy protects less than it says, or refuses everybody";
    Authorization "authorization" Failures, "An authorization service refuses the proxy, so `failOpen` lets all pass";
    PlainText "plain-text" Failures, "Calls without mutual TLS get past permissions";
    NamespaceUnlocked "namespace-unlocked" Never(ADVICE), "A namespace lets all callers in, between `ursactl add` and `ursactl lock`";
    Audit "audit" Never(ADVICE), "Callers have come since `ursactl lock --audit`, and its permissions would refuse them";
    SpiffeIds "spiffe-ids" Never(ADVICE), "Several workloads share an identity";
    NoEffect "no-effect" Never(ADVICE), "A policy needs HTTP at a TCP port, a guard selects no proxy, or a circuit breaker can eject nothing";
    ReachableBackends "reachable-backends" Never(ADVICE), "A reachable backend matches no service";
    FirstCalls "first-calls" Never(ADVICE), "A workload's first call to a service would fail without the zone's control plane";
    Labels "labels" Never(ADVICE), "A label is unknown or misplaced";
    Retries "retries" Never(ADVICE), "A mesh has an earlier default MeshRetry";
    Limits "limits" Never(ADVICE), "A mesh has earlier default limits or timeouts";
    Rewrites "rewrites" Never(ADVICE), "A resource is rewritten all the time";
    Rollouts "rollouts" Never(ADVICE), "A rollout is paused";
    Drains "drains" Never(CHOSEN), "A zone is drained";
    RolledBack "rolled-back" AsWarning, "A gate has rolled back a rollout or a drain";

    // Certificates and tokens
    Identities "identities" Failures, "A MeshIdentity cannot issue certificates";
    Authorities "authorities" Warnings, "A CA of a trust domain expires within 30 days";
    Ca "ca" Warnings, "The CA of a control plane expires within 30 days";
    Certificate "certificate" Warnings, "The certificate of a node expires within 30 days";
    Tokens "tokens" Warnings, "A token expires soon, or a leaked key is accepted";
    Token "token" Never(CLIENT), "Your own token expires within 4 hours";
    TokenBinding "token-binding" Failures, "Tokens of proxies name too few labels";
    ZoneSecrets "zone-secrets" Failures, "Zones share the key of proxy tokens, or a zone lacks it";
    Roles "roles" Never(ADVICE), "A role lacks `types`, `mesh` or `labels`";
    DisclosedSecrets "disclosed-secrets" Warnings, "A zone has had a Secret that is not meant for it";

    // Control planes
    Leader "leader" Failures, "A control plane has no leader that commits";
    Members "members" Warnings, "A node does not respond, or has a problem";
    Nodes "nodes" Never(CLIENT), "An address of your context does not answer";
    Store "store" Failures, "A global node cannot use its store";
    Records "records" Warnings, "A control plane cannot read one of its internal records";
    Disk "disk" Warnings, "A store is 80 % full, or a disk has less room than 32 MiB plus twice the store";
    RoundTrips "round-trips" Never(ADVICE), "Raft's timeouts do not suit the distance between the nodes";
    Clocks "clocks" Never(ADVICE), "Two clocks differ";
    Notifications "notifications" Warnings, "Notifications do not reach a receiver, or a node lacks it";
    Receivers "receivers" Never("the service may not run yet"), "A receiver names a mesh, namespace or service that does not exist";
    TooMany "too-many" Warnings, "There are more alarms than Ursa tracks";
    Production "production" Never("it is checked only on request"), "A point of the production checklist is not met";
}

impl FindingCode {
    /// Returns the code with this name. A newer zone may send a name that this version lacks.
    pub fn find(name: &str) -> Option<Self> {
        Self::ALL.iter().copied().find(|code| code.name() == name)
    }

    /// Returns the code as it appears in JSON and in labels.
    pub const fn name(self) -> &'static str {
        self.row().0
    }

    pub const fn sent(self) -> AlarmTrigger {
        self.row().1
    }

    pub const fn meaning(self) -> &'static str {
        self.row().2
    }
}
