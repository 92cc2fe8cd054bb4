//! Takes the network filters out of a listener, so that they travel by extension config discovery (ECDS).
//!
//! Envoy replaces a filter chain that differs in any byte, and closes its connections after the drain time. A new version of a discovered
//! filter closes nothing, and applies to new connections. So a chain keeps only what an open connection must not outlive: its match, its
//! TLS settings, and the guards that cannot travel with routes. Each filter's name has a hash of what stays, so a filter never reaches a
//! chain that it was not built for. Envoy closes a new connection whose chain lacks a filter.
//! Source: Envoy, `intro/arch_overview/listeners/listener_filters`, and `config_discovery` in `listener_components.proto`.
//!
//! Invariant: a discovered HTTP connection manager is only in a listener whose chains are always replaced together. Envoy 1.40 crashes if it
//! updates one in a chain that has outlived its first listener, because the chain still refers to that listener's init manager.
//! Source: Envoy, `PerFilterChainFactoryContextImpl` in `source/common/listener_manager/filter_chain_manager_impl.cc`.

use std::{mem, sync::Arc, time::Duration};

use envoy_types::{
    pb::{
        envoy::{
            config::{
                core::v3::{ConfigSource, ExtensionConfigSource, TypedExtensionConfig},
                listener::v3::{Filter, Listener as Message, filter::ConfigType},
            },
            extensions::filters::network::{
                dynamic_modules::v3::DynamicModuleNetworkFilter, http_connection_manager::v3::HttpConnectionManager,
                local_ratelimit::v3::LocalRateLimit, rbac::v3::Rbac, set_filter_state::v3::Config as SetState,
                tcp_proxy::v3::TcpProxy as TcpMessage,
            },
        },
        google::protobuf::Any,
    },
    util::pack_any,
};
use prost::Name;
use serde::Serialize;
use ursa_zone_xds::message;
use ursa_zone_xds::{
    admission::AdmittedCallers,
    names::{self as xds_names, GUARD},
};

use super::{
    admission, caller,
    common::{ads, duration},
    fingerprint, handshake, listener, module, rbac, renewal, tables,
};
use crate::{
    names,
    plan::{
        FilterExtension, ListenerPlan, ProxyConfigPlan,
        listener::{ConnectionHandler, ConnectionSource, FilterChain, HttpConnectionManagerPlan, ListenerDirection, TcpProxy},
        permission::RbacPlan,
    },
};

/// Envoy's name of the filter that limits the rate of new connections.
pub(crate) const CONNECTION_LIMIT: &str = "envoy.filters.network.local_ratelimit";

/// A network filter that travels apart from its chain.
#[derive(Clone, Serialize)]
pub(super) enum Part {
    /// The limit of new connections. Without a limit, the filter does nothing.
    Limit(Option<FilterExtension>),
    /// Chooses the cluster by this expression, right after the TLS handshake.
    Gate(String),
    /// The permissions of a TCP port.
    Permissions {
        permissions: RbacPlan,
        stat_prefix: String,
        admission: AdmittedCallers,
    },
    /// The permissions by which the module ends the open connections of a TCP port.
    ModuleCallers(RbacPlan),
    /// Stores the caller's identity for the routes of an HTTP port.
    Identity(AdmittedCallers),
    /// The text of a zone ingress' table.
    Table(String),
    /// Finds a connection's address in the table.
    Lookup,
    Tcp(TcpProxy),
    Http {
        manager: Box<HttpConnectionManagerPlan>,
        /// Tells this manager from those that differ in what travels apart. It is `None` if the manager equals its chain's default.
        generation: Option<Arc<str>>,
    },
}

impl Part {
    /// Returns the callers that the chain admits, if this filter is its guard.
    pub(super) fn admission(&self) -> Option<&AdmittedCallers> {
        match self {
            Self::Permissions { admission, .. } | Self::Identity(admission) => Some(admission),
            Self::Limit(_) | Self::Gate(_) | Self::ModuleCallers(_) | Self::Table(_) | Self::Lookup | Self::Tcp(_) | Self::Http { .. } => {
                None
            }
        }
    }

    /// Returns what Envoy gets if it rejects this filter: the filter without its access logs, and then without its traces too.
    pub(super) fn fallbacks(&self) -> Vec<Self> {
        let (mut plain, mut all) = (self.clone(), Vec::new());
        let logs = match &mut plain {
            Self::Tcp(tcp) => mem::take(&mut tcp.logs),
            Self::Http { manager, .. } => mem::take(&mut manager.logs),
            Self::Limit(_)
            | Self::Gate(_)
            | Self::Permissions { .. }
            | Self::ModuleCallers(_)
            | Self::Identity(_)
            | Self::Table(_)
            | Self::Lookup => Vec::new(),
        };
        all.extend((!logs.is_empty()).then(|| plain.clone()));
        if let Self::Http { manager, .. } = &mut plain
            && manager.tracing.take().is_some()
        {
            all.push(plain);
        }
        all
    }

    pub(super) fn suffix(&self) -> &'static str {
        match self {
            Self::Limit(_) => "/limit",
            Self::Gate(_) => "/handshake",
            Self::Permissions { .. } | Self::Identity(_) => GUARD,
            Self::ModuleCallers(_) => "/ursa.module",
            Self::Table(_) => xds_names::TABLE,
            Self::Lookup => "/lookup",
            Self::Tcp(_) => "/tcp",
            Self::Http { .. } => "/http",
        }
    }

    /// Returns the types that any version of this filter may have.
    fn type_urls(&self) -> Vec<String> {
        match self {
            Self::Limit(_) => vec![LocalRateLimit::type_url(), SetState::type_url()],
            Self::Gate(_) | Self::Identity(_) | Self::Table(_) | Self::Lookup => vec![SetState::type_url()],
            Self::Permissions { .. } => vec![Rbac::type_url()],
            Self::ModuleCallers(_) => vec![DynamicModuleNetworkFilter::type_url()],
            Self::Tcp(_) => vec![TcpMessage::type_url()],
            Self::Http { .. } => vec![HttpConnectionManager::type_url()],
        }
    }

    pub(super) fn encode(&self, name: &str) -> TypedExtensionConfig {
        let config = match self {
            Self::Limit(limit) => limit
                .as_ref()
                .map_or_else(|| pack_any(SetState::default()), FilterExtension::message),
            Self::Gate(expression) => handshake::choose_by(expression),
            Self::Permissions {
                permissions, stat_prefix, ..
            } => rbac::network(permissions, stat_prefix),
            Self::ModuleCallers(permissions) => module::tcp_callers(name, permissions),
            Self::Identity(_) => caller::remember(),
            Self::Table(text) => tables::store(text),
            Self::Lookup => tables::lookup(),
            Self::Tcp(tcp) => pack_any(listener::tcp_proxy(tcp)),
            Self::Http { manager, generation } => renewal::manager(manager, generation.as_deref()),
        };
        message!(TypedExtensionConfig {
            name: name.into(),
            typed_config: Some(config),
        })
    }
}

/// A listener whose filters have been taken out.
pub(super) struct EcdsListener {
    /// The listener without its discovered filters. It decides their names and types.
    pub(super) fixed: ListenerPlan,
    /// The named filters of each chain, in order.
    chains: Vec<Vec<(String, Part)>>,
}

impl EcdsListener {
    /// Takes the listener `name` of a plan apart.
    pub(super) fn new(name: &str, listener: &ListenerPlan, plan: &ProxyConfigPlan) -> Self {
        let mut fixed = listener.clone();
        // A change of a listener's own fields closes all its connections, so they follow neither labels nor policies.
        if fixed.direction != ListenerDirection::Outbound && !may_read_tags(listener) {
            fixed.tags = names::unified(name);
        }
        fixed.tls_inspector |= fixed.chains.iter().any(|chain| chain.tls.is_some());
        let is_one_port =
            fixed.public.is_none() && fixed.source != ConnectionSource::Redirected && fixed.direction != ListenerDirection::Unspecified;
        let has_limit = fixed.direction != ListenerDirection::Outbound && fixed.source != ConnectionSource::Redirected;
        let take = |chain: &mut FilterChain| {
            let limit = chain
                .filters
                .extract_if(.., |filter| has_limit && filter.name == CONNECTION_LIMIT)
                .last();
            let limit = has_limit.then_some(Part::Limit(limit));
            let table = chain
                .table
                .as_mut()
                .map(|table| [Part::Table(mem::take(&mut table.text)), Part::Lookup]);
            limit
                .into_iter()
                .chain(table.into_iter().flatten())
                .chain(take_handler(chain, plan, is_one_port))
                .collect()
        };
        let parts: Vec<Vec<Part>> = fixed.chains.iter_mut().map(take).collect();
        let is_http = |part: &Part| matches!(part, Part::Http { .. });
        let of_all = parts.iter().flatten().any(is_http).then(|| fingerprint(&fixed.chains));
        let named = fixed.chains.iter().zip(parts).enumerate().map(|(index, (chain, parts))| {
            // The chain of a table stays when its SNIs change.
            let of_table = chain.table.as_ref().and(chain.name.as_deref()).map(Arc::from);
            let hash = of_all.clone().or(of_table).unwrap_or_else(|| fingerprint(chain));
            let named = |part: Part| {
                // The second chain of a port takes plaintext. It has no guard.
                let plaintext = if of_all.is_some() && index > 0 { "-plaintext" } else { "" };
                (xds_names::filter(name, &hash, part.suffix()) + plaintext, part)
            };
            parts.into_iter().map(named).collect()
        });
        let chains = named.collect();
        Self { fixed, chains }
    }

    /// Yields the filters with their names.
    pub(super) fn parts(&self) -> impl Iterator<Item = &(String, Part)> {
        self.chains.iter().flatten()
    }

    /// Encodes `fixed`, which is [`Self::fixed`] or a fallback for it, with references to the filters.
    pub(super) fn encode(&self, name: &str, fixed: &ListenerPlan) -> Message {
        let mut message = listener::encode(name, fixed);
        for ((encoded, chain), parts) in message.filter_chains.iter_mut().zip(&fixed.chains).zip(&self.chains) {
            let has_handler = matches!(parts.last(), Some((_, Part::Tcp(_) | Part::Http { .. })));
            let inline_handler = encoded.filters.pop().filter(|_| !has_handler);
            let of_module = encoded.filters.first().is_some_and(|first| first.name == ursa_module::EXTENSION);
            encoded.filters.truncate(usize::from(of_module) + chain.filters.len());
            // With permissions, the module's filter travels apart too.
            if parts.iter().any(|(_, part)| matches!(part, Part::ModuleCallers(_))) {
                encoded.filters.retain(|filter| filter.name != ursa_module::EXTENSION);
            }
            let discovered = parts.iter().map(|(name, part)| {
                // Envoy subscribes to routes only while it starts a listener. So the chain needs a manager even if Envoy refuses the first one.
                let default = match (part, &chain.handler) {
                    (Part::Http { .. }, ConnectionHandler::Http(http)) => Some(renewal::manager(http, None)),
                    _ => None,
                };
                reference(name, part, default)
            });
            encoded.filters.extend(discovered.chain(inline_handler));
        }
        message
    }
}

/// Whether a format of a log or of a gateway's header may read the listener's tags, by `%METADATA(LISTENER:io.kuma.tags:…)%`.
fn may_read_tags(listener: &ListenerPlan) -> bool {
    let mut logs = listener.chains.iter().flat_map(|chain| chain.handler.logs());
    listener.public.is_some() || logs.any(|log| log.sink.mentions("io.kuma.tags"))
}

/// Takes the guard and the handler out of a chain. An HTTP handler stays unless the listener `is_one_port` of a sidecar.
fn take_handler(chain: &mut FilterChain, plan: &ProxyConfigPlan, is_one_port: bool) -> Vec<Part> {
    // The trust bundle has the trust domains too, and Envoy's SPIFFE validator refuses all others.
    let trusted = chain
        .tls
        .as_mut()
        .map(|tls| mem::replace(&mut tls.prefixes, vec!["spiffe://".into()]));
    let trusted = trusted.unwrap_or_default();
    match &mut chain.handler {
        ConnectionHandler::Tcp(tcp) if tcp.waits_for_cluster.is_some() => Vec::new(),
        ConnectionHandler::Tcp(tcp) => take_tcp(tcp, &trusted),
        ConnectionHandler::Http(http) => {
            let routes = plan.routes.get(&http.routes);
            let identity = http.remember_caller.then(|| Part::Identity(admission::of_http(routes, &trusted)));
            // The manager of plain-text paths stays, because the other chains of a TCP port are replaced one by one.
            let is_discovered = is_one_port && http.plain_text_paths.is_none();
            identity.into_iter().chain(is_discovered.then(|| take_http(http))).collect()
        }
    }
}

fn take_tcp(tcp: &mut TcpProxy, trusted: &[String]) -> Vec<Part> {
    let gate = handshake::choice(tcp).map(Part::Gate);
    let refuses = |cluster: &str| [names::GUARD_REFUSAL, names::NO_DESTINATION].contains(&cluster);
    let mut fixed = TcpProxy {
        permissions: tcp.permissions.as_ref().map(|_| RbacPlan::default()),
        decides_at_handshake: tcp.decides_at_handshake,
        has_module: tcp.has_module,
        ..TcpProxy::to(&tcp.stat_prefix)
    };
    // A port that begins to refuse every connection also closes the open ones.
    if tcp.targets.iter().all(|target| refuses(&target.cluster)) {
        fixed.targets.clone_from(&tcp.targets);
    }
    let mut proxy = mem::replace(tcp, fixed);
    let callers = proxy.permissions.clone().filter(|_| proxy.has_module).map(Part::ModuleCallers);
    let guard = proxy.permissions.take().map(|permissions| Part::Permissions {
        admission: AdmittedCallers {
            domains: proxy.has_module.then(|| admission::of_domains(Some(&permissions), trusted).into()),
            ..admission::of_permissions(&permissions, trusted)
        },
        stat_prefix: proxy.stat_prefix.clone(),
        permissions,
    });
    callers.into_iter().chain(gate).chain(guard).chain([Part::Tcp(proxy)]).collect()
}

/// Takes out what a request may go without until [`renewal`] has moved its client. The routes refuse a path that lacks its normalization.
fn take_http(http: &mut HttpConnectionManagerPlan) -> Part {
    let manager = Box::new(http.clone());
    let taken = (
        mem::take(&mut http.logs),
        http.tracing.take(),
        mem::take(&mut http.request_headers_timeout),
        mem::take(&mut http.normalize_path),
        mem::take(&mut http.clear_paths_only),
    );
    let generation = (taken != Default::default()).then(|| fingerprint(&taken));
    Part::Http { manager, generation }
}

/// Returns the entry by which a chain refers to a filter.
fn reference(name: &str, part: &Part, default_config: Option<Any>) -> Filter {
    message!(Filter {
        name: name.into(),
        config_type: Some(ConfigType::ConfigDiscovery(message!(ExtensionConfigSource {
            config_source: Some(message!(ConfigSource {
                // No timeout: after it, Envoy would replace a working chain with one that lacks the filter.
                initial_fetch_timeout: Some(duration(Duration::ZERO)),
                ..ads()
            })),
            default_config,
            apply_default_config_without_warming: false,
            type_urls: part.type_urls(),
        }))),
    })
}
