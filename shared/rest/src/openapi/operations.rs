//! The API operations that are not generated from the table of kinds, and the descriptions of query parameters.

use serde_json::{Value, json};

/// The content type of a response.
#[derive(Clone, Copy)]
pub(super) enum Content {
    Json,
    Text,
    Bytes,
}

pub(super) struct Operation {
    pub(super) method: &'static str,
    pub(super) path: &'static str,
    pub(super) tag: &'static str,
    pub(super) about: &'static str,
    /// The query parameters, in addition to those that [`crate::parameters`] lists for the route.
    pub(super) query: &'static [&'static str],
    /// An example request body.
    pub(super) body: Option<fn() -> Value>,
    pub(super) answer: Content,
    /// Where the operation exists: `Some(true)` only at the global control plane, `Some(false)` only at a zone, `None` at both.
    pub(super) site: Option<bool>,
    /// Whether the operation is deprecated.
    pub(super) is_old: bool,
}

const fn get(path: &'static str, tag: &'static str, about: &'static str) -> Operation {
    Operation {
        method: "get",
        path,
        tag,
        about,
        query: &[],
        body: None,
        answer: Content::Json,
        site: None,
        is_old: false,
    }
}

const fn send(method: &'static str, path: &'static str, tag: &'static str, about: &'static str, body: fn() -> Value) -> Operation {
    Operation {
        method,
        body: Some(body),
        ..get(path, tag, about)
    }
}

/// An operation without a request body.
const fn plain(method: &'static str, path: &'static str, tag: &'static str, about: &'static str) -> Operation {
    Operation {
        method,
        ..get(path, tag, about)
    }
}

const ABOUT: &str = "Control plane";
const CHANGES: &str = "Changes";
const INSPECT: &str = "Inspect";
const NODES: &str = "Nodes";
const ACCESS: &str = "Access";
const INSIGHTS: &str = "Insights";
const PAGE: &[&str] = &["size", "offset", "name"];

pub(super) const OPERATIONS: &[Operation] = &[
    get("/", ABOUT, "Identify this control plane"),
    get("/openapi.json", ABOUT, "This OpenAPI document"),
    get("/config", ABOUT, "The control plane's configuration, without secrets"),
    get("/_resources", ABOUT, "All types of resources"),
    get("/policies", ABOUT, "All types of policies"),
    get("/who-am-i", ACCESS, "Who the caller is"),
    get("/who-am-i/access", ACCESS, "What the caller may do"),
    Operation {
        answer: Content::Text,
        ..send(
            "post",
            "/tokens/user",
            ACCESS,
            "Issue a token for a user of this API",
            || json!({"name": "jane", "groups": ["shop"], "validFor": "24h"}),
        )
    },
    Operation {
        answer: Content::Text,
        ..send(
            "post",
            "/tokens/zone",
            ACCESS,
            "Issue a token for a zone control plane",
            || json!({"zone": "east", "scope": ["cp"], "validFor": "720h"}),
        )
    },
    Operation {
        answer: Content::Text,
        ..send(
            "post",
            "/tokens/dataplane",
            ACCESS,
            "Issue a token for a proxy",
            || json!({"mesh": "default", "name": "web-1", "workload": "web", "tags": {}, "validFor": "720h"}),
        )
    },
    Operation {
        answer: Content::Text,
        ..send(
            "post",
            "/tokens/renew",
            ACCESS,
            "Exchange a valid zone or proxy token for a new one",
            || json!({"token": "eyJ…"}),
        )
    },
    send(
        "post",
        "/enrolments",
        ACCESS,
        "Create an enrolment token for one machine, or for several of a workload",
        || json!({"name": "east", "validFor": "1h", "replace": false, "addresses": ["https://global.example.com:5682"]}),
    ),
    send(
        "post",
        "/enrolments/{name}/redeem",
        ACCESS,
        "Exchange the secret of an enrolment token for a credential",
        || json!({"secret": "…", "installation": "an-id-that-it-keeps"}),
    ),
    send(
        "post",
        "/changesets",
        CHANGES,
        "Write and delete several resources, all or none",
        || json!({"put": [{"type": "Zone", "name": "east", "enabled": true}], "delete": [{"type": "Zone", "name": "west"}]}),
    ),
    get("/_changes", CHANGES, "What differs between two revisions"),
    get("/_history", CHANGES, "Who changed what"),
    send(
        "post",
        "/_rollback",
        CHANGES,
        "Roll resources back to an earlier revision",
        || json!({"to": 41, "type": "MeshTimeout", "mesh": "default", "name": "slow", "history": "", "dryRun": true}),
    ),
    Operation {
        site: Some(true),
        query: &["wait", "waitForProxies"],
        ..send(
            "post",
            "/meshes/{mesh}/rollouts",
            CHANGES,
            "Send changes to the zones in waves, and roll them back if calls get worse",
            || {
                let timeout = json!({"to": [{"targetRef": {"kind": "Mesh"}, "default": {"http": {"requestTimeout": "5s"}}}]});
                let put = json!([{"type": "MeshTimeout", "name": "slow", "spec": timeout}]);
                json!({"name": "slow", "waves": "east 10%; east; rest", "bake": "5m", "minCalls": 100, "ignore": [], "put": put, "delete": []})
            },
        )
    },
    get(
        "/meshes/{mesh}/rollouts/{name}/_progress",
        CHANGES,
        "The state of a rollout, with the numbers of its calls",
    ),
    plain(
        "post",
        "/meshes/{mesh}/rollouts/{name}/_pause",
        CHANGES,
        "Pause a rollout: start no further wave",
    ),
    plain(
        "post",
        "/meshes/{mesh}/rollouts/{name}/_resume",
        CHANGES,
        "Resume a rollout: watch the current wave again, then continue",
    ),
    plain(
        "post",
        "/meshes/{mesh}/rollouts/{name}/_promote",
        CHANGES,
        "Begin the next wave now",
    ),
    plain(
        "post",
        "/meshes/{mesh}/rollouts/{name}/_abort",
        CHANGES,
        "Abort a rollout and roll its changes back in all zones",
    ),
    get(
        "/meshes/{mesh}/_authorities",
        INSPECT,
        "The CAs of each zone, and what a rotation waits for",
    ),
    send(
        "post",
        "/meshes/{mesh}/meshidentities/{name}/_rotation",
        CHANGES,
        "Replace the CAs that the zones have generated",
        || json!({"without": [], "ignoreOfflineProxies": false, "dryRun": true}),
    ),
    plain(
        "delete",
        "/meshes/{mesh}/meshidentities/{name}/_rotation",
        CHANGES,
        "Abort the rotation of the CAs",
    ),
    get(
        "/traffic",
        INSPECT,
        "Call rates, results and latency between workloads and services",
    ),
    get(
        "/traffic/alarms",
        INSPECT,
        "Calls that got worse, since when, and the change that probably caused it",
    ),
    get(
        "/_health",
        INSPECT,
        "Checks of zones, proxies, calls and rollouts, and the worst verdict",
    ),
    get(
        "/_health/services",
        INSPECT,
        "The state of each service, with its reason and its calls",
    ),
    get("/traffic/history", INSPECT, "Calls over time, step by step"),
    get(
        "/meshes/{mesh}/_suggestions/permissions",
        INSPECT,
        "Permissions that allow just the calls that were seen, and rules that no call used",
    ),
    get(
        "/meshes/{mesh}/_suggestions/timeouts",
        INSPECT,
        "Timeouts that fit the latency that was seen",
    ),
    get(
        "/meshes/{mesh}/_suggestions/reachable-backends",
        INSPECT,
        "For each workload, the list of the services that it was seen to call",
    ),
    get("/dataplanes/_lost", INSPECT, "Proxies of all meshes that died in the last day"),
    get("/meshes/{mesh}/dataplanes/_lost", INSPECT, "Proxies that died in the last day"),
    get("/_in-effect", CHANGES, "Which proxies run a revision, or all changes so far"),
    get("/events", CHANGES, "Recorded events, or with `follow` a stream of new ones"),
    Operation {
        site: Some(true),
        ..get("/zones/_applied", CHANGES, "Which zones have a revision")
    },
    Operation {
        site: Some(true),
        ..get(
            "/zones/{name}/_owned",
            CHANGES,
            "The resources and rollouts that a zone's cluster owns",
        )
    },
    Operation {
        site: Some(true),
        ..get("/zones/_drains", CHANGES, "The newest drain of each zone that has had one")
    },
    Operation {
        site: Some(true),
        ..get("/zones/{name}/_drain", CHANGES, "The state of a zone's drain, with its report")
    },
    Operation {
        site: Some(true),
        ..send(
            "post",
            "/zones/{name}/_drain",
            CHANGES,
            "Move a zone's calls to other zones in steps, and move them back if they get worse",
            || json!({"dryRun": true, "bake": "1m", "extraLatency": "200ms", "ignore": [], "for": "10m", "now": false, "force": false}),
        )
    },
    Operation {
        site: Some(true),
        ..send(
            "post",
            "/zones/{name}/_undrain",
            CHANGES,
            "Bring a drained zone's calls back in steps",
            || json!({"bake": "1m", "now": false, "force": false}),
        )
    },
    Operation {
        site: Some(true),
        ..get(
            "/zones/_held",
            CHANGES,
            "The resources that zones hold although this control plane lacks them",
        )
    },
    Operation {
        site: Some(true),
        ..plain("post", "/zones/_held/_confirm", CHANGES, "Delete the resources that zones hold")
    },
    Operation {
        site: Some(true),
        ..plain("post", "/zones/_held/_keep", CHANGES, "Let zones keep the resources that they hold")
    },
    Operation {
        site: Some(true),
        ..plain("post", "/zones/_held/_restore", CHANGES, "Store the resources that one zone holds")
    },
    Operation {
        query: &["format", "namespace"],
        ..get("/_kri/{kri}", INSPECT, "A resource by its identifier")
    },
    get(
        "/meshes/{mesh}/_why/{caller}/{service}",
        INSPECT,
        "Whether a call works, and if not, at which step it fails and what to do",
    ),
    get(
        "/global-insight",
        INSIGHTS,
        "Counts and health of all meshes, zones, services and proxies",
    ),
    Operation {
        is_old: true,
        ..get("/global-insights", INSIGHTS, "Resource counts in the format of Kuma 2")
    },
    Operation {
        query: PAGE,
        ..get("/mesh-insights", INSIGHTS, "Statistics of all meshes")
    },
    get("/mesh-insights/{name}", INSIGHTS, "Statistics of one mesh"),
    Operation {
        is_old: true,
        ..get("/service-insights", INSIGHTS, "Empty: services are MeshServices")
    },
    Operation {
        is_old: true,
        ..get("/meshes/{mesh}/service-insights", INSIGHTS, "Empty: services are MeshServices")
    },
    Operation {
        is_old: true,
        ..get(
            "/meshes/{mesh}/service-insights/{name}",
            INSIGHTS,
            "None: services are MeshServices",
        )
    },
    Operation {
        query: PAGE,
        ..get(
            "/meshes/{mesh}/meshservices/{name}/_dataplanes",
            INSPECT,
            "The proxies of a service",
        )
    },
    get(
        "/meshes/{mesh}/meshservices/{name}/_hostnames",
        INSPECT,
        "The host names of a service",
    ),
    get(
        "/meshes/{mesh}/meshexternalservices/{name}/_hostnames",
        INSPECT,
        "The host names of an external service",
    ),
    get(
        "/meshes/{mesh}/meshmultizoneservices/{name}/_hostnames",
        INSPECT,
        "The host names of a multi-zone service",
    ),
    get(
        "/meshes/{mesh}/dataplanes/{name}/policies",
        INSPECT,
        "The policies that select a proxy",
    ),
    get(
        "/meshes/{mesh}/dataplanes/{name}/_policies",
        INSPECT,
        "The merged policies for a proxy as a whole",
    ),
    get(
        "/meshes/{mesh}/dataplanes/{name}/_rules",
        INSPECT,
        "The merged rules for a proxy, with the policies that they come from",
    ),
    get(
        "/meshes/{mesh}/dataplanes/{name}/_layout",
        INSPECT,
        "Inbounds and outbounds of a proxy",
    ),
    get(
        "/meshes/{mesh}/dataplanes/{name}/_inbounds/{kri}/_policies",
        INSPECT,
        "The policies that apply to an inbound",
    ),
    get(
        "/meshes/{mesh}/dataplanes/{name}/_outbounds/{kri}/_policies",
        INSPECT,
        "The policies that apply to an outbound",
    ),
    get(
        "/meshes/{mesh}/dataplanes/{name}/_outbounds/{kri}/_routes",
        INSPECT,
        "The routes of an outbound",
    ),
    get(
        "/meshes/{mesh}/dataplanes/{name}/_outbounds/{kri}/_routes/{route}/_policies",
        INSPECT,
        "The policies that apply to a route",
    ),
    get("/meshes/{mesh}/dataplanes/{name}/logging", INSPECT, "The levels of an Envoy's log"),
    send(
        "put",
        "/meshes/{mesh}/dataplanes/{name}/logging",
        INSPECT,
        "Change the level of an Envoy's log",
        || json!({"level": "debug", "logger": "http"}),
    ),
    Operation {
        query: &["include_eds", "format", "usedonly", "shadow", "include"],
        ..get(
            "/meshes/{mesh}/dataplanes/{name}/{question}",
            INSPECT,
            "Query an Envoy (`xds`, `stats`, `clusters`, `certs`), get the configuration generated for it (`_config`), or the services that it has got on demand (`_destinations`)",
        )
    },
    get("/cluster", NODES, "The nodes of this control plane"),
    send(
        "post",
        "/cluster/members",
        NODES,
        "Allow a new node to join",
        || json!({"address": "global-4.example.com:5683", "validFor": "1h"}),
    ),
    send(
        "put",
        "/cluster/members/{id}",
        NODES,
        "Set the address of a node",
        || json!({"address": "global-4.example.com:5683"}),
    ),
    plain("delete", "/cluster/members/{id}", NODES, "Remove a node"),
    send(
        "post",
        "/cluster/members/{id}/promote",
        NODES,
        "Make a node a voter",
        || json!({"insteadOf": 2}),
    ),
    send("post", "/cluster/leader", NODES, "Choose the leader", || json!({"id": 1})),
    Operation {
        answer: Content::Bytes,
        site: Some(true),
        ..send(
            "post",
            "/cluster/backup",
            NODES,
            "Download an encrypted backup of all stored data",
            || json!({"recipients": ["age1…"]}),
        )
    },
    get("/encryption", NODES, "The state of encryption at rest"),
    plain("post", "/encryption/rotate", NODES, "Rotate the encryption key"),
    get(
        "/held-removals",
        CHANGES,
        "Held removals: resources that a peer lacked when it reconnected, and that are not deleted yet",
    ),
    plain(
        "post",
        "/held-removals/{peer}/confirm",
        CHANGES,
        "Confirm a peer's held removals: delete the resources",
    ),
    plain(
        "post",
        "/held-removals/{peer}/keep",
        CHANGES,
        "Reject a peer's held removals: keep the resources",
    ),
];

/// The name, type and description of each query parameter.
pub(super) const PARAMETERS: &[(&str, &str, &str)] = &[
    ("size", "integer", "Items per page, 1 to 1000"),
    ("offset", "integer", "Number of items to skip"),
    (
        "after",
        "string",
        "The resource after which the page begins, as in `next` of the previous page",
    ),
    ("name", "string", "Only names that contain this text"),
    ("filter", "object", "Only resources with these labels: `filter[labels.team]=a`"),
    ("zone", "string", "Only items of this zone"),
    ("watch", "boolean", "Stream the whole list, then every change"),
    (
        "revision",
        "string",
        "Read the state at this revision, or at a time such as 2026-01-31T10:00:00Z",
    ),
    ("history", "string", "The history that the revision belongs to"),
    ("stale", "boolean", "Read this node's own state, without asking the leader"),
    (
        "format",
        "string",
        "Output format: `k8s` for a resource, `json` for an Envoy's response",
    ),
    ("namespace", "string", "The namespace for `format=k8s`"),
    (
        "wait",
        "string",
        "Wait at most this time, such as 5s, until all zones have the revision. For `/_in-effect`: until the proxies run it",
    ),
    (
        "waitForProxies",
        "string",
        "Wait at most this time, such as 5s, until the proxies run the change",
    ),
    (
        "force",
        "boolean",
        "Write even if a cluster owns the resource, and abort a rollout that is changing it",
    ),
    (
        "plan",
        "string",
        "`true`: only show what would change at the proxies. A plan's hash: write only if that plan is still current",
    ),
    ("all", "boolean", "Skip all remaining waves"),
    ("dryRun", "boolean", "Only show what would change"),
    (
        "unchangedSince",
        "string",
        "Change nothing if one of the resources has changed after this revision",
    ),
    (
        "from",
        "string",
        "After this revision or time. For traffic: calls from this workload",
    ),
    (
        "to",
        "string",
        "Up to this revision or time. For traffic: calls to the service with this name or KRI",
    ),
    ("type", "string", "Only items of this type"),
    ("mesh", "string", "In this mesh"),
    ("subject", "string", "Only events about this subject, such as `Dataplane/web-1`"),
    ("reason", "string", "Only events with this reason"),
    ("since", "string", "Not before this time, or this long ago"),
    ("until", "string", "Not after this time"),
    ("service", "string", "To or from this service"),
    ("window", "string", "Length of the time window, such as 5m; at most 7d"),
    ("step", "string", "Length of one step, in whole minutes, such as 10m"),
    ("sort", "string", "Sort order: `worst`, `calls` or `slowest`"),
    ("follow", "boolean", "Keep the connection open, and stream new events"),
    ("access", "string", "The access to check, such as `CREATE`"),
    ("include_eds", "boolean", "Include endpoints"),
    ("usedonly", "boolean", "Only statistics that have changed at least once"),
    (
        "shadow",
        "boolean",
        "As if policies with the label `kuma.io/effect: shadow` were in force",
    ),
    ("include", "string", "`diff`: also show what the shadow policies change"),
    ("statistics", "boolean", "`false`: do not query the Envoys for their statistics"),
];
