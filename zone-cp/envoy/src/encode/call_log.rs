//! The access loggers that write to the sidecar process. [`ursa_traffic::call_log`] has the formats.

use envoy_types::{
    pb::envoy::{
        config::{
            accesslog::v3::{AccessLog, AccessLogFilter, RuntimeFilter, access_log::ConfigType, access_log_filter::FilterSpecifier},
            core::v3::{DataSource, SubstitutionFormatString, data_source::Specifier, substitution_format_string::Format},
        },
        extensions::access_loggers::file::v3::{FileAccessLog, file_access_log::AccessLogFormat},
    },
    util::pack_any,
};
use ursa_traffic::{call_log, outcome, outside};
use ursa_zone_xds::message;

use crate::plan::{ListenerPlan, listener::CallStatsPlan};

/// Builds the logger for taps. It logs nothing until the sidecar sets a value in Envoy's runtime, so a tap changes no listener.
/// Source: Envoy, `RuntimeFilter` in `config/accesslog/v3/accesslog.proto`.
pub(super) fn of_calls(counting: &CallStatsPlan, is_http: bool) -> Option<AccessLog> {
    let switch = FilterSpecifier::RuntimeFilter(message!(RuntimeFilter {
        runtime_key: call_log::SAMPLING_KEY.into(),
        percent_sampled: None,
        // Otherwise Envoy would parse the request's id for each call.
        use_independent_randomness: true,
    }));
    counting.has_call_log.then(|| {
        message!(AccessLog {
            filter: Some(message!(AccessLogFilter {
                filter_specifier: Some(switch),
            })),
            ..logger(call_log::format(&counting.listener, is_http).replace(outcome::CLUSTER, super::outcomes::cluster(counting)))
        })
    })
}

/// Builds the logger for connections to the outside, if this listener takes them. Only a listener's own logger sees a connection that
/// matches no chain.
pub(super) fn of_outside(listener: &ListenerPlan) -> Option<AccessLog> {
    listener.logs_outside.then(|| logger([outside::LINE, outside::FIELDS].concat()))
}

fn logger(format: String) -> AccessLog {
    let text = message!(DataSource {
        specifier: Some(Specifier::InlineString(format)),
    });
    let config = message!(FileAccessLog {
        path: call_log::PATH.into(),
        access_log_format: Some(AccessLogFormat::LogFormat(message!(SubstitutionFormatString {
            omit_empty_values: true,
            format: Some(Format::TextFormatSource(text)),
        }))),
    });
    message!(AccessLog {
        name: "envoy.access_loggers.file".into(),
        config_type: Some(ConfigType::TypedConfig(pack_any(config))),
        filter: None,
    })
}
