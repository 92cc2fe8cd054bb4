//! The values of `--output` for lists of resources.
use std::ffi::OsStr;

use clap::builder::{PossibleValue, PossibleValuesParser, TypedValueParser};
use clap::{Arg, Command, ValueEnum, error::ErrorKind};
use serde_json::{Value, json};
use ursa_ctl_client::error::{Error, Result};

use crate::jsonpath::{MAX_TEMPLATE, Template};
use crate::resource::{self, meta};
use crate::terminal::{safe, warn};

/// Output format.
#[derive(Clone, Debug, Default, PartialEq, Eq, ValueEnum)]
pub(crate) enum Format {
    /// A table that fits the terminal
    #[default]
    Table,
    /// A table that adds labels, identifiers and the time of the last change
    Wide,
    /// One `TYPE/NAME` per line, as the other commands accept it
    Name,
    /// YAML that `apply` accepts
    Yaml,
    Json,
    #[value(skip)]
    JsonPath(Template),
}

impl Format {
    /// Formats resources for programs. A table has only their names here. With `is_single`, JSON has the only resource without a list.
    /// With `names_meshes`, each name has its mesh.
    pub(crate) fn render(&self, resources: &[&Value], is_single: bool, names_meshes: bool) -> Result<String> {
        let as_json = || match resources {
            &[resource] if is_single => resource.clone(),
            all => json!({"total": all.len(), "items": all}),
        };
        let name = |resource: &&Value| match meta(resource) {
            one if names_meshes && !one.mesh.is_empty() => format!("{}/{}/{}\n", one.kind.to_lowercase(), one.mesh, one.name),
            one => format!("{}/{}\n", one.kind.to_lowercase(), one.name),
        };
        match self {
            Self::Table | Self::Wide | Self::Name => Ok(resources.iter().map(name).collect()),
            Self::Yaml => Ok(resources
                .iter()
                .copied()
                .map(resource::yaml)
                .collect::<Result<Vec<_>>>()?
                .join("---\n")),
            Self::Json => resource::json(&as_json()),
            Self::JsonPath(template) => template.render(&as_json()),
        }
    }
}

/// Parses a [`Format`], including those that have an argument.
#[derive(Clone)]
pub(crate) struct FormatParser;

impl TypedValueParser for FormatParser {
    type Value = Format;

    fn parse_ref(&self, command: &Command, arg: Option<&Arg>, value: &OsStr) -> std::result::Result<Format, clap::Error> {
        let text = value.to_str().unwrap_or_default();
        match text.split_once('=').unwrap_or((text, "")) {
            (name @ ("jsonpath" | "jsonpath-file" | "jsonpath-as-json"), argument) => {
                let invalid = |error| clap::Error::raw(ErrorKind::ValueValidation, safe(&format!("{name}: {error}\n"))).with_cmd(command);
                template(name, argument).map(Format::JsonPath).map_err(invalid)
            }
            _ => PossibleValuesParser::new(all())
                .try_map(|name: String| Format::from_str(&name, false))
                .parse_ref(command, arg, value),
        }
    }

    fn possible_values(&self) -> Option<Box<dyn Iterator<Item = PossibleValue> + '_>> {
        Some(Box::new(all()))
    }
}

fn all() -> impl Iterator<Item = PossibleValue> {
    Format::value_variants().iter().filter_map(Format::to_possible_value).chain([
        PossibleValue::new("jsonpath=TEMPLATE").help("Fields of the JSON, selected as in kubectl"),
        PossibleValue::new("jsonpath-file=FILE").help("Like jsonpath, with the template in a file"),
        PossibleValue::new("jsonpath-as-json=TEMPLATE").help("Like jsonpath, with the results as a JSON array"),
    ])
}

fn template(format: &str, argument: &str) -> Result<Template> {
    let unreadable = |error| Error::usage(format!("cannot read {argument:?}: {error}"));
    let text = match format {
        "jsonpath-file" => ursa_runtime::text::read(argument.as_ref(), MAX_TEMPLATE).map_err(unreadable)?,
        _ => argument.to_owned(),
    };
    if text.is_empty() {
        return Err(Error::usage("the template is missing, as in -o jsonpath='{.items[*].name}'"));
    }
    if text.contains(".metadata.name") || text.contains(".metadata.labels") {
        warn("the name and labels of a resource are not in .metadata: write .name or .labels");
    }
    if !text.contains('{') {
        warn("the template selects nothing: put the path in braces, as in {.items[*].name}");
    }
    if text.contains(".labels.kuma.io/") || text.contains(".labels.ursa.io/") {
        warn(r"escape the dots in the name of a label, as in .labels.kuma\.io/zone");
    }
    Template::parse(&text, format == "jsonpath-as-json")
}
