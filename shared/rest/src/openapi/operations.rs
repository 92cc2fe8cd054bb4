//! All operations of the API that are not made from the table of kinds, and the parameters of queries in words.

use serde_json::{Value, json};

/// What an answer is.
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
    /// Parameters of the query, besides those that [`crate::parameters`] knows of the route.
    pub(super) query: &'static [&'static str],
    /// An example of what is sent.
    pub(super) body: Option<fn() -> Value>,
    pub(super) answer: Content,
    /// Only at a global control plane, or only in a zone.
    pub(super) site: Option<bool>,
    /// There is a better one.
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

/// One without a body.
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
    get("/", ABOUT, "Which control plane this is"),
    get("/openapi.json", ABOUT, "This description"),
    get("/config", ABOUT, "Its configuration, without secrets"),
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
            "A token for somebody who uses this API",
            || json!({"name": "jane", "groups": ["shop"], "validFor": "24h"}),
        )
    },
    Operation {
        answer: Content::Text,
        ..send(
            "post",
            "/tokens/zone",
            ACCESS,
            "A token for the control plane of a zone",
            || json!({"zone": "east", "scope": ["cp"], "validFor": "720h"}),
        )
    },
    Operation {
        answer: Content::Text,
        ..send(
            "post",
            "/tokens/dataplane",
            ACCESS,
            "A token for a proxy",
            || json!({"mesh": "default", "name": "web-1", "workload": "web", "tags": {}, "validFor": "720h"}),
        )
    },
    Operation {
        answer: Content::Text,
        ..send(
            "post",
            "/tokens/renew",
            ACCESS,
            "A new token for a zone or proxy that shows its present one",
            || json!({"token": "eyJ…"}),
        )
    },
    send(
        "post",
        "/enrolments",
        ACCESS,
        "A token that lets one machine in",
        || json!({"name": "east", "validFor": "1h", "replace": false, "addresses": ["https://global.example.com:5682"]}),
    ),
    send(
        "post",
        "/enrolments/{name}/redeem",
        ACCESS,
        "The machine shows the token's secret, and gets its credential",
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
        "Bring resources back to how they were",
        || json!({"to": 41, "type": "MeshTimeout", "mesh": "default", "name": "slow", "history": "", "dryRun": true}),
    ),
    Operation {
        site: Some(true),
        query: &["wait"],
        ..send(
            "post",
            "/meshes/{mesh}/rollouts",
            CHANGES,
            "Send changes to the zones in waves, and take them back if calls get worse",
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
    plain("post", "/meshes/{mesh}/rollouts/{name}/_pause", CHANGES, "Begin no further wave"),
    plain(
        "post",
        "/meshes/{mesh}/rollouts/{name}/_resume",
        CHANGES,
        "Watch the wave again, then go on",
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
        "Take the changes back in all zones",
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
        "Who calls whom, how often, how that ends and how long it takes",
    ),
    get(
        "/traffic/alarms",
        INSPECT,
        "Calls that got worse, since when, and which change did it",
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
    get("/dataplanes/_lost", INSPECT, "Proxies of all meshes that died in the last day"),
    get("/meshes/{mesh}/dataplanes/_lost", INSPECT, "Proxies that died in the last day"),
    get("/events", CHANGES, "What happened, or with `follow` what happens"),
    Operation {
        site: Some(true),
        ..get("/zones/_applied", CHANGES, "Which zones have a revision")
    },
    Operation {
        query: &["format", "namespace"],
        ..get("/_kri/{kri}", INSPECT, "A resource by its identifier")
    },
    get(
        "/meshes/{mesh}/_why/{caller}/{service}",
        INSPECT,
        "Whether a call works, and if not, where it ends and what to do",
    ),
    get("/global-insight", INSIGHTS, "How much of everything there is, and how it is"),
    Operation {
        is_old: true,
        ..get("/global-insights", INSIGHTS, "As Kuma 2 shows it")
    },
    Operation {
        query: PAGE,
        ..get("/mesh-insights", INSIGHTS, "How the meshes are")
    },
    get("/mesh-insights/{name}", INSIGHTS, "How a mesh is"),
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
        "What applications call a service by",
    ),
    get(
        "/meshes/{mesh}/meshexternalservices/{name}/_hostnames",
        INSPECT,
        "What applications call a service outside of the mesh by",
    ),
    get(
        "/meshes/{mesh}/meshmultizoneservices/{name}/_hostnames",
        INSPECT,
        "What applications call a service of several zones by",
    ),
    get(
        "/meshes/{mesh}/dataplanes/{name}/policies",
        INSPECT,
        "The policies that select a proxy",
    ),
    get(
        "/meshes/{mesh}/dataplanes/{name}/_policies",
        INSPECT,
        "What policies say of a proxy as a whole",
    ),
    get(
        "/meshes/{mesh}/dataplanes/{name}/_rules",
        INSPECT,
        "What policies say of a proxy, merged, and which one said it",
    ),
    get(
        "/meshes/{mesh}/dataplanes/{name}/_layout",
        INSPECT,
        "Inbounds and outbounds of a proxy",
    ),
    get(
        "/meshes/{mesh}/dataplanes/{name}/_inbounds/{kri}/_policies",
        INSPECT,
        "What policies say of an inbound",
    ),
    get(
        "/meshes/{mesh}/dataplanes/{name}/_outbounds/{kri}/_policies",
        INSPECT,
        "What policies say of an outbound",
    ),
    get(
        "/meshes/{mesh}/dataplanes/{name}/_outbounds/{kri}/_routes",
        INSPECT,
        "The routes of an outbound",
    ),
    get(
        "/meshes/{mesh}/dataplanes/{name}/_outbounds/{kri}/_routes/{route}/_policies",
        INSPECT,
        "What policies say of a route",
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
            "What an Envoy knows: `xds`, `stats`, `clusters`, `certs`, or `_config`, what it is configured with",
        )
    },
    get("/cluster", NODES, "The nodes of this control plane"),
    send(
        "post",
        "/cluster/members",
        NODES,
        "Let a node join",
        || json!({"address": "global-4.example.com:5683", "validFor": "1h"}),
    ),
    send(
        "put",
        "/cluster/members/{id}",
        NODES,
        "Say where a node is",
        || json!({"address": "global-4.example.com:5683"}),
    ),
    plain("delete", "/cluster/members/{id}", NODES, "Take a node out"),
    send(
        "post",
        "/cluster/members/{id}/promote",
        NODES,
        "Give a node a vote",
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
            "Everything that is stored, encrypted",
            || json!({"recipients": ["age1…"]}),
        )
    },
    get("/encryption", NODES, "How what is stored is encrypted"),
    plain("post", "/encryption/rotate", NODES, "Use a new key from now on"),
    get(
        "/held-removals",
        CHANGES,
        "What a peer no longer had when it came back, and was not deleted yet",
    ),
    plain("post", "/held-removals/{peer}/confirm", CHANGES, "Delete it"),
    plain("post", "/held-removals/{peer}/keep", CHANGES, "Keep it"),
];

/// Parameters of queries: name, type, what they do.
pub(super) const PARAMETERS: &[(&str, &str, &str)] = &[
    ("size", "integer", "Items of a page, 1 to 1000"),
    ("offset", "integer", "How many to pass over"),
    (
        "after",
        "string",
        "The resource after which the page begins; `next` of the page before has it",
    ),
    ("name", "string", "With this in the name"),
    ("filter", "object", "With these labels: `filter[labels.team]=a`"),
    ("zone", "string", "Of this zone"),
    ("watch", "boolean", "First all, then every change"),
    (
        "revision",
        "string",
        "As it was at this revision, or at a time such as 2026-01-31T10:00:00Z",
    ),
    ("history", "string", "The history that the revision belongs to"),
    ("stale", "boolean", "What this node has, without asking the leader"),
    (
        "format",
        "string",
        "Another form: `k8s` of a resource, `json` of what an Envoy says",
    ),
    ("namespace", "string", "For `format=k8s`"),
    (
        "wait",
        "string",
        "Answer once all zones have it, at most after this time, such as 5s",
    ),
    ("force", "boolean", "Abort a rollout that is changing the resource"),
    (
        "plan",
        "string",
        "`true`: only show what would change at the proxies. The hash of that answer: write if it is still true",
    ),
    ("all", "boolean", "Skip all remaining waves"),
    ("dryRun", "boolean", "Only show what would change"),
    (
        "unchangedSince",
        "string",
        "Change nothing if one of the resources has changed after this revision",
    ),
    ("from", "string", "After this revision or time. Of traffic: calls of this workload"),
    (
        "to",
        "string",
        "Up to this revision or time. Of traffic: calls to the service with this name or KRI",
    ),
    ("type", "string", "Of this type"),
    ("mesh", "string", "In this mesh"),
    ("subject", "string", "About this, such as `Dataplane/web-1`"),
    ("reason", "string", "Of this kind"),
    ("since", "string", "Not before this time, or this long ago"),
    ("until", "string", "Not after this time"),
    ("service", "string", "To or from this service"),
    ("window", "string", "Of the last time, such as 5m; at most 7d"),
    ("step", "string", "Length of one step, in whole minutes, such as 10m"),
    ("sort", "string", "What comes first: `worst`, `calls` or `slowest`"),
    ("follow", "boolean", "Stay, and get what happens next"),
    ("access", "string", "Whether this is allowed, such as `CREATE`"),
    ("include_eds", "boolean", "With endpoints"),
    ("usedonly", "boolean", "Only statistics that have changed once"),
    (
        "shadow",
        "boolean",
        "As if policies with the label `kuma.io/effect: shadow` were in force",
    ),
    ("include", "string", "`diff`: also what they change"),
    ("statistics", "boolean", "`false`: do not ask the Envoys what they have counted"),
];
