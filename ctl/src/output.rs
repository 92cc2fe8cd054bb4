//! The flags `-o` and `--json` of the commands that print a report. Lists of resources have more formats: see [`crate::format`].
use clap::{Args, ValueEnum};
use serde_json::Value;
use ursa_ctl_client::error::{Error, Result};

use crate::format::Format;
use crate::resource::{json, yaml};
use crate::terminal::print_data;

/// Output format of a report.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
enum ReportFormat {
    #[default]
    #[value(aliases = ["table", "wide"])]
    Text,
    Json,
    Yaml,
}

/// The flags that choose between text for people and data for programs.
#[derive(Args, Clone, Copy, Debug, Default)]
pub struct OutputArgs {
    /// Output format
    #[arg(short, long, value_enum, value_name = "FORM", default_value_t)]
    output: ReportFormat,
    /// Short for `-o json`
    #[arg(long, conflicts_with = "output")]
    json: bool,
}

impl OutputArgs {
    /// Converts the `-o` of `get` for a report about `what`. Fails for the formats that only lists of resources have.
    pub(crate) fn of_list(format: &Format, what: &str) -> Result<Self> {
        let output = match format {
            Format::Table | Format::Wide => ReportFormat::Text,
            Format::Json => ReportFormat::Json,
            Format::Yaml => ReportFormat::Yaml,
            Format::Name | Format::JsonPath(_) => return Err(Error::usage(format!("{what} are not resources: use -o json or -o yaml"))),
        };
        Ok(Self { output, json: false })
    }

    /// Returns the format in which `get` prints the same choice.
    pub(crate) fn format(self) -> Format {
        match self.output {
            _ if self.json => Format::Json,
            ReportFormat::Text => Format::Table,
            ReportFormat::Json => Format::Json,
            ReportFormat::Yaml => Format::Yaml,
        }
    }

    /// Whether the user asked for JSON or YAML.
    pub(crate) fn is_data(self) -> bool {
        self.format() != Format::Table
    }

    /// Prints `value` as YAML if the user asked for that, and otherwise as indented JSON.
    pub(crate) fn print(self, value: &Value) -> Result<()> {
        match self.format() {
            Format::Yaml => print_data(&yaml(value)?),
            _ => print_data(&json(value)?),
        }
    }

    /// Prints one value of a stream: a YAML document if the user asked for YAML, and otherwise one line of JSON.
    pub(crate) fn print_record(self, value: &Value) -> Result<()> {
        match self.format() {
            Format::Yaml => print_data(&format!("---\n{}", yaml(value)?)),
            _ => print_data(&format!("{value}\n")),
        }
    }
}
