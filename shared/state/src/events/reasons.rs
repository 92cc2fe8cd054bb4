//! Lists the reasons of events, each with its usual severity.

use serde::{Deserialize, Serialize};

/// Whether an event needs attention. The values are those of Kubernetes events.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize, schemars::JsonSchema)]
#[schemars(rename = "Severity")]
pub enum EventSeverity {
    #[default]
    Normal,
    Warning,
}

macro_rules! reasons {
    ($($(#[$doc:meta])* $name:ident: $severity:ident,)*) => {
        /// What happened, as a short name that is stable across versions.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
        pub enum EventReason { $($(#[$doc])* $name,)* }

        impl EventReason {
            pub const ALL: &'static [Self] = &[$(Self::$name,)*];

            pub fn name(self) -> &'static str {
                match self { $(Self::$name => stringify!($name),)* }
            }

            pub fn severity(self) -> EventSeverity {
                match self { $(Self::$name => EventSeverity::$severity,)* }
            }
        }
    };
}

reasons! {
    /// A proxy opened its configuration stream.
    ProxyConnected: Normal,
    /// The stream of a proxy ended. The event is a warning if the proxy did not drain first.
    ProxyDisconnected: Normal,
    /// A proxy disconnected without draining and did not reconnect, so its Dataplane was removed.
    ProxyLost: Warning,
    /// A proxy's request for a bootstrap or a stream was refused.
    ProxyRefused: Warning,
    /// A proxy that has just connected had started from its stored configuration, because no control plane answered.
    StartedFromStoredConfig: Warning,
    /// An Envoy refused part of its configuration.
    ConfigRefused: Warning,
    /// Parts of a proxy's configuration were left out, such as an outbound to a service that does not exist.
    ConfigIncomplete: Warning,
    /// A connected proxy has not run its newest configuration for ten seconds.
    ProxyBehind: Warning,
    /// A proxy that was behind runs its newest configuration again.
    ProxyCaughtUp: Normal,
    /// An application's first call to a service failed, because the zone control plane did not send the on-demand configuration for that
    /// service to the proxy in time.
    FirstCallFailed: Warning,
    /// An application called too many addresses in the mesh's IP ranges that belong to no service, as a port scanner does. Its proxy now
    /// gets the full list of service addresses instead of loading them on demand.
    AddressesScanned: Warning,
    /// A proxy got a certificate.
    CertificateIssued: Normal,
    /// A MeshIdentity cannot issue certificates.
    CertificateNotIssued: Warning,
    /// The certificate of a connected proxy has expired.
    CertificateExpired: Warning,
    /// A certificate of a gateway expires within 14 days, or has expired.
    CertificateExpiring: Warning,
    /// A CA has passed half of its life.
    CaAging: Warning,
    /// A CA rotation has taken a step.
    CaRotationProgressed: Normal,
    ZoneOnline: Normal,
    ZoneOffline: Warning,
    /// In a zone: an ingress of another zone does not respond.
    IngressSilent: Warning,
    /// In a zone: an ingress of another zone responds again.
    IngressAnswers: Normal,
    /// The clock of a zone differs from the clock of the global control plane, or of a machine that runs a proxy. The zone reports this
    /// event.
    ClockDiffers: Warning,
    /// A client that claims to be a zone was refused.
    ZoneRefused: Warning,
    /// In a zone: the stream from the global control plane is established.
    GlobalConnected: Normal,
    /// In a zone: the stream from the global control plane ended, or cannot be established.
    GlobalDisconnected: Warning,
    ResourceCreated: Normal,
    ResourceChanged: Normal,
    ResourceRemoved: Normal,
    /// A resource is not in effect. Either the other control plane (global or zone) rejected it during zone sync, or it is invalid on this
    /// control plane.
    ResourceRefused: Warning,
    /// Calls to a Kubernetes Service behave differently than without the mesh.
    ServiceDiffers: Warning,
    /// In a zone: the zone's store rejected resources that the zone generates itself.
    ResourceNotStored: Warning,
    /// Some synced resources no longer exist on the control plane that sent them. This control plane delays deleting its copies until a
    /// timeout expires or an operator decides.
    RemovalsHeld: Warning,
    NodeStarted: Normal,
    LeaderElected: Normal,
    LeaderLost: Warning,
    MemberAdded: Normal,
    MemberRemoved: Normal,
    /// A user was denied access.
    AccessDenied: Warning,
    /// A token was issued.
    TokenIssued: Normal,
    /// A user began to watch the single calls to a service.
    TapStarted: Normal,
    /// More calls to a service than usual have been failing for some time.
    CallsFail: Warning,
    /// More calls to a service than usual get an HTTP status from 400 to 499.
    CallsRefused: Warning,
    /// Calls to a service take longer than usual.
    CallsSlow: Warning,
    /// Calls to a service are back to normal.
    CallsWell: Normal,
    /// A wave of a rollout has begun, or its monitoring has resumed.
    RolloutProgressed: Normal,
    /// A rollout has paused and waits for a user's decision.
    RolloutPaused: Warning,
    /// A rollout has completed, and its changes now apply to all zones.
    RolloutSucceeded: Normal,
    /// A rollout was rolled back automatically, because a health check (gate) failed.
    RolloutTakenBack: Warning,
    /// A user has aborted a rollout.
    RolloutAborted: Normal,
    /// A step of a zone's drain or undrain has begun.
    DrainProgressed: Normal,
    /// A zone's drain or undrain has paused and waits for a user's decision.
    DrainPaused: Warning,
    /// A zone's drain or undrain was rolled back automatically, because a health check (gate) failed.
    DrainRolledBack: Warning,
    /// A zone's drain has completed: calls that the zone served now go to other zones.
    ZoneDrained: Normal,
    /// A zone's undrain has completed: the zone serves its normal traffic again.
    ZoneUndrained: Normal,
    /// A request has started a Deployment that had no replicas.
    ScaledFromZero: Normal,
    /// Requests waited for a service to scale up from zero replicas, but the service did not start.
    ScaleFromZeroFailed: Warning,
    /// A zone has written its Kubernetes admission webhooks again, after somebody removed or changed them.
    WebhooksRestored: Warning,
    /// A zone cannot register its Kubernetes admission webhooks, so new Pods may get no sidecar.
    WebhooksMissing: Warning,
    /// The Kubernetes API server cannot call a zone's admission webhooks, so it refuses new Pods of the mesh.
    WebhooksUnreachable: Warning,
    /// A zone cannot send Kubernetes objects with the label `ursa.io/scope: global` to the global control plane.
    GlobalObjectsFailed: Warning,
    /// The global control plane keeps some resources, although their Kubernetes objects no longer exist in the cluster that owns them.
    GlobalResourcesKept: Warning,
    /// A Kubernetes object is invalid. The zone repeats the event every minute.
    ObjectInvalid: Warning,
    /// A Kubernetes object that was invalid has been corrected or deleted.
    ObjectCorrected: Normal,
    /// A zone cannot read the Kubernetes objects of one kind, and keeps those that it read last.
    ObjectsUnreadable: Warning,
    /// Some events could not be stored.
    EventsLost: Warning,
}
