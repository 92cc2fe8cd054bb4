//! The annotations of a Pod that configure its sidecar, and warnings about those that do nothing.
//! Source: Kuma, `pkg/plugins/runtime/k8s/metadata/annotations.go`.

use k8s_openapi::api::core::v1::{Container, Pod};
use ursa_model::{
    duration::GoDuration,
    labels::table::{self, LabelOrAnnotation},
};

use super::{Error, INJECTION, MESH, annotation, containers, must_be};

/// An annotation that becomes a flag.
pub(super) struct Flag {
    annotation: &'static str,
    flag: &'static str,
    /// Describes the annotation's valid values, for the error message.
    wanted: &'static str,
    /// Returns the flag's value, or `None` if the annotation is invalid.
    parse: fn(&str) -> Option<String>,
}

const CONCURRENCY: Flag = Flag {
    annotation: "kuma.io/sidecar-proxy-concurrency",
    flag: "--concurrency",
    wanted: "a number of workers, or 0",
    parse: |text| Some(text.parse::<u16>().ok()?.to_string()),
};
const DRAIN_TIME: Flag = Flag {
    annotation: "kuma.io/sidecar-drain-time",
    flag: "--drain-time",
    wanted: "a duration such as 30s",
    parse: |text| Some(format!("{}ms", text.parse::<GoDuration>().ok()?.0.as_millis())),
};
const LOG_LEVEL: Flag = Flag {
    annotation: "kuma.io/envoy-log-level",
    flag: "--envoy-log-level",
    wanted: "trace, debug, info, warning, error, critical or off",
    parse: log_level,
};
const COMPONENT_LOG_LEVELS: Flag = Flag {
    annotation: "kuma.io/envoy-component-log-level",
    flag: "--envoy-component-log-level",
    wanted: "a list such as upstream:debug,connection:trace",
    parse: |text| {
        let one = |pair: &str| {
            let (component, level) = pair.split_once(':')?;
            Some(format!("{}:{}", component.trim(), log_level(level.trim())?))
        };
        Some(text.split(',').map(one).collect::<Option<Vec<_>>>()?.join(","))
    },
};
pub(super) const IP_FAMILY: Flag = Flag {
    annotation: "kuma.io/transparent-proxying-ip-family-mode",
    flag: "--ip-family-mode",
    wanted: "dualstack or ipv4",
    parse: |text| Some(text.to_ascii_lowercase()).filter(|mode| ["dualstack", "ipv4"].contains(&mode.as_str())),
};
const OF_SIDECAR: [Flag; 4] = [CONCURRENCY, DRAIN_TIME, LOG_LEVEL, COMPONENT_LOG_LEVELS];
/// Annotation: variables for the sidecar, as `A=1;B=2`.
const ENVIRONMENT: &str = "kuma.io/sidecar-env-vars";
/// Kuma's annotations that turn on behaviour that is always on in Ursa.
const ALWAYS_ON: [&str; 3] = [
    "kuma.io/init-first",
    "kuma.io/wait-for-dataplane-ready",
    "kuma.io/transparent-proxying",
];

fn log_level(text: &str) -> Option<String> {
    let level = if text == "warn" { "warning" } else { text };
    let levels = ["trace", "debug", "info", "warning", "error", "critical", "off"];
    levels.contains(&level).then(|| level.to_owned())
}

impl Flag {
    /// Returns the flag with its value, if the Pod has the annotation.
    pub(super) fn of(&self, pod: &Pod) -> Result<Option<String>, Error> {
        let Some(text) = annotation(pod, self.annotation) else {
            return Ok(None);
        };
        let value = (self.parse)(text.trim()).ok_or_else(|| must_be(self.annotation, self.wanted))?;
        Ok(Some(format!("{}={value}", self.flag)))
    }
}

/// Adds the flags and variables that a Pod's annotations ask for to its sidecar.
pub(super) fn apply(pod: &Pod, sidecar: &mut Container) -> Result<(), Error> {
    for flag in &OF_SIDECAR {
        sidecar.args.get_or_insert_default().extend(flag.of(pod)?);
    }
    let variables = sidecar.env.get_or_insert_default();
    let pairs = annotation(pod, ENVIRONMENT).unwrap_or_default().split(';').map(str::trim);
    for pair in pairs.filter(|pair| !pair.is_empty()) {
        let parts = pair.split_once('=').filter(|(name, _)| !name.is_empty());
        let (name, value) = parts.ok_or_else(|| must_be(ENVIRONMENT, "a list such as A=1;B=2"))?;
        variables.retain(|variable| variable.name != name);
        variables.push(containers::variable(name, value));
    }
    Ok(())
}

/// Returns a warning for each of a Pod's annotations that is meant for the mesh and has no effect.
pub(crate) fn ignored<'a>(annotations: impl Iterator<Item = (&'a str, &'a str)>) -> Vec<String> {
    let warning = |(key, value): (&str, &str)| {
        let is_known = table::find(key).is_some_and(|known| known.form == LabelOrAnnotation::Annotation && known.on.contains(&"Pod"));
        let is_default = ALWAYS_ON.contains(&key) && matches!(value, "true" | "enabled" | "yes");
        let advice = match key {
            INJECTION | MESH => ": make it a label",
            "kuma.io/virtual-probes" => ": the sidecar answers the probes without it",
            _ => "",
        };
        (table::is_reserved(key) && !is_known && !is_default).then(|| format!("annotation {key} has no effect{advice}"))
    };
    annotations.filter_map(warning).collect()
}
