//! Query parameters: paging, filters, format. Their number is bounded. Source: Kuma, `pkg/api-server/pagination.go` and
//! `pkg/api-server/filters`.

use http::Uri;
use ursa_model::{
    FieldViolations, Kind, Labels, Resource,
    kind::dataplane::{Dataplane, GatewayType},
    labels,
};

use super::error::Error;

/// Title of errors in a list's parameters.
const TITLE: &str = "Could not retrieve resources";
/// Title of errors in the parameters of a watch request.
pub(crate) const WATCH_TITLE: &str = "Could not watch the list";
const DEFAULT_SIZE: usize = 100;
const MAX_SIZE: usize = 1000;
/// Maximum number of parameters per request. Each filter costs a comparison per resource.
const MAX_PARAMETERS: usize = 64;

/// The decoded query parameters, in the order of the URL.
#[derive(Clone, Debug, Default)]
pub struct QueryString(Vec<(String, String)>);

impl QueryString {
    pub(crate) fn parse(uri: &Uri) -> Result<Self, Error> {
        let all: Vec<(String, String)> = form_urlencoded::parse(uri.query().unwrap_or_default().as_bytes())
            .take(MAX_PARAMETERS + 1)
            .map(|(k, v)| (k.into_owned(), v.into_owned()))
            .collect();
        if all.len() > MAX_PARAMETERS {
            return Err(Error::bad_request(format_args!("more than {MAX_PARAMETERS} query parameters")));
        }
        Ok(Self(all))
    }

    /// Returns the first value of a parameter, or an empty string if it is absent, as Go does.
    pub fn first(&self, name: &str) -> &str {
        self.0.iter().find(|(k, _)| k == name).map_or("", |(_, v)| v)
    }

    /// Reads a boolean parameter. An absent parameter is `false`.
    pub(crate) fn flag(&self, name: &str) -> Result<bool, Error> {
        match self.first(name) {
            "" | "false" => Ok(false),
            "true" => Ok(true),
            _ => Err(Error::bad_request(format_args!("{name} must be true or false"))),
        }
    }

    pub(crate) fn names(&self) -> impl Iterator<Item = &str> {
        self.0.iter().map(|(name, _)| name.as_str())
    }

    /// Returns all values of a parameter.
    pub fn all(&self, name: &str) -> impl Iterator<Item = &str> {
        self.0.iter().filter(move |(k, _)| k == name).map(|(_, v)| v.as_str())
    }

    /// Items per page.
    pub(crate) fn size(&self) -> Result<usize, Error> {
        let text = self.first("size");
        if text.is_empty() {
            return Ok(DEFAULT_SIZE);
        }
        let size: i64 = text.parse().map_err(|_| Error::page_size(TITLE, "invalid format"))?;
        match usize::try_from(size) {
            Err(_) | Ok(0) => Err(Error::page_size(TITLE, "must be greater than 0")),
            Ok(size) if size > MAX_SIZE => Err(Error::page_size(
                TITLE,
                format!("invalid page size of {size}. Maximum page size is {MAX_SIZE}"),
            )),
            Ok(size) => Ok(size),
        }
    }

    /// Index of the first item.
    pub(crate) fn offset(&self) -> Result<usize, Error> {
        let text = self.first("offset");
        if text.is_empty() {
            return Ok(0);
        }
        let shown: String = text.chars().take(64).collect();
        let offset: i64 = text.parse().map_err(|_| {
            Error::store_invalid(
                TITLE,
                format_args!("invalid offset: strconv.Atoi: parsing {shown:?}: invalid syntax"),
            )
        })?;
        usize::try_from(offset).map_err(|_| Error::store_invalid(TITLE, "invalid offset: must be non-negative"))
    }

    /// Whether a list is to be watched.
    pub(crate) fn watch(&self) -> Result<bool, Error> {
        match (self.names().any(|name| name == "watch"), self.first("watch")) {
            (false, _) | (true, "false" | "0") => Ok(false),
            (true, "" | "true" | "1") => Ok(true),
            (true, _) => Err(Error::invalid_field(WATCH_TITLE, "watch", "must be true or false")),
        }
    }

    /// Returns the query string with new values for some parameters. Keys are sorted, as Go's `url.Values` sorts them.
    pub(crate) fn with(&self, others: &[(&str, &str)]) -> String {
        let mut all: Vec<(&str, &str)> = self
            .0
            .iter()
            .filter(|(k, _)| others.iter().all(|(name, _)| k != name))
            .map(|(k, v)| (k.as_str(), v.as_str()))
            .collect();
        all.extend(others);
        all.sort_by_key(|(k, _)| *k);
        form_urlencoded::Serializer::new(String::new()).extend_pairs(all).finish()
    }
}

/// Selects the resources of a list.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct Filter {
    /// Matches the resources whose stored name contains this text.
    name: String,
    /// Matches the resources of this zone, and the Zone itself.
    zone: String,
    labels: Labels,
    dataplane: Option<DataplaneFilter>,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct DataplaneFilter {
    gateway: Gateway,
    /// Substrings that tag values must contain, by key.
    tags: Vec<(String, String)>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Gateway {
    Any,
    Yes,
    No,
    Delegated,
}

impl Filter {
    /// Parses a list's filter from the query. `route` is the route's pattern, which becomes the prefix of the field names in violations.
    pub(crate) fn parse(kind: Kind, query: &QueryString, route: &str) -> Result<Self, Error> {
        let mut found = FieldViolations::default();
        let mut filter = Self {
            name: query.first("name").to_owned(),
            zone: query.first("zone").to_owned(),
            ..Self::default()
        };
        for (key, value) in &query.0 {
            let Some(inner) = key.strip_prefix("filter[") else { continue };
            let label = inner.strip_prefix("labels.").and_then(|l| l.split_once(']'));
            match label {
                None => found.add(format!("{route}.{key}"), "filters are only supported on labels"),
                Some((label, "")) => {
                    filter.labels.insert(label.to_owned(), value.clone());
                }
                Some(_) => found.add(format!("{route}.{key}"), "advanced filters are not supported"),
            }
        }
        if !found.is_empty() {
            return Err(Error::invalid(TITLE, found));
        }
        if kind == Kind::Dataplane {
            filter.dataplane = Some(DataplaneFilter::parse(query, route)?);
        }
        Ok(filter)
    }

    /// A filter by name only, for lists of items that are not resources.
    pub(crate) fn by_name(query: &QueryString) -> Self {
        Self {
            name: query.first("name").to_owned(),
            ..Self::default()
        }
    }

    pub(crate) fn matches_name(&self, name: &str) -> bool {
        name.contains(&self.name)
    }

    pub(crate) fn matches(&self, resource: &Resource) -> bool {
        self.matches_name(resource.name())
            && (self.zone.is_empty() || zone_of(resource) == Some(self.zone.as_str()))
            && self.labels.iter().all(|(k, v)| resource.labels.get(k) == Some(v))
            && self.dataplane.as_ref().is_none_or(|f| f.matches(resource))
    }
}

/// The zone that a resource belongs to, or that it is about.
fn zone_of(resource: &Resource) -> Option<&str> {
    match resource.kind() {
        Kind::Zone | Kind::ZoneInsight => Some(resource.name()),
        _ => resource.label(labels::ZONE),
    }
}

impl DataplaneFilter {
    fn parse(query: &QueryString, route: &str) -> Result<Self, Error> {
        let mode = query.first("gateway").to_lowercase();
        let gateway = match mode.as_str() {
            "" => Gateway::Any,
            "true" => Gateway::Yes,
            "false" => Gateway::No,
            "delegated" => Gateway::Delegated,
            _ => {
                return Err(Error::invalid_field(
                    TITLE,
                    format!("{route}.gateway"),
                    format!("should use `true`, `false` or `delegated` instead of {mode}"),
                ));
            }
        };
        let tag = |text: &str| text.split_once(':').map(|(key, part)| (key.to_owned(), part.to_owned()));
        let tags: Option<Vec<_>> = query.all("tag").filter(|text| !text.is_empty()).map(tag).collect();
        let tags = tags.ok_or_else(|| Error::invalid_field(TITLE, format!("{route}.tag"), "must be written as KEY:VALUE"))?;
        Ok(Self { gateway, tags })
    }

    fn matches(&self, resource: &Resource) -> bool {
        if self.gateway == Gateway::Any && self.tags.is_empty() {
            return true;
        }
        let gateway = resource.spec::<Dataplane>().ok().and_then(|d| d.networking.gateway);
        let wanted = match self.gateway {
            Gateway::Any => true,
            Gateway::Yes => gateway.is_some(),
            Gateway::No => gateway.is_none(),
            Gateway::Delegated => gateway.as_ref().is_some_and(|g| g.kind == GatewayType::Delegated),
        };
        let holds = |labels: &Labels| {
            self.tags
                .iter()
                .all(|(k, part)| labels.get(k).is_some_and(|v| v.contains(part.as_str())))
        };
        wanted && (gateway.as_ref().is_some_and(|g| holds(&g.tags)) || holds(&resource.labels))
    }
}

/// The format of a response with a single resource.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Format {
    Universal,
    Kubernetes,
}

/// Parses the query parameter `format` of a request for a single resource.
pub(crate) fn format(query: &QueryString) -> Result<Format, Error> {
    const TITLE: &str = "Could not retrieve a resource";
    match query.first("format") {
        "" | "universal" => Ok(Format::Universal),
        "k8s" | "kubernetes" => Ok(Format::Kubernetes),
        _ => Err(Error::invalid_field(TITLE, "format", "must be one of: k8s, kubernetes, universal")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn query(text: &str) -> QueryString {
        QueryString::parse(&format!("/x?{text}").parse().unwrap()).unwrap()
    }

    #[test]
    fn size_and_offset_parameters_are_validated() {
        assert_eq!(query("").size().unwrap(), 100);
        assert_eq!(query("size=1000").size().unwrap(), 1000);
        for bad in ["size=0", "size=-1", "size=1001", "size=x", "size=1.5", "size=99999999999999999999"] {
            assert_eq!(query(bad).size().unwrap_err().status(), 400, "{bad}");
        }
        assert_eq!(query("offset=7").offset().unwrap(), 7);
        assert!(
            query("offset=x")
                .offset()
                .unwrap_err()
                .to_string()
                .contains(r#"invalid: invalid offset: strconv.Atoi: parsing "x": invalid syntax"#)
        );
        assert!(query("offset=-1").offset().is_err());
    }

    #[test]
    fn next_link_keeps_the_other_parameters() {
        assert_eq!(
            query("size=2&offset=2&filter[labels.a]=b%26c").with(&[("offset", "4")]),
            "filter%5Blabels.a%5D=b%26c&offset=4&size=2"
        );
    }

    #[test]
    fn invalid_filter_parameters_are_rejected() {
        let route = "/meshes/{mesh}/dataplanes";
        for bad in [
            "filter[labelds.x]=1",
            "filter[labels.x][eq]=1",
            "filter[labels.x=1",
            "gateway=maybe",
            "tag=app=web",
        ] {
            let error = Filter::parse(Kind::Dataplane, &query(bad), route).unwrap_err();
            assert!(error.to_string().contains("/meshes/{mesh}/dataplanes."), "{error}");
        }
        assert!(Filter::parse(Kind::Mesh, &query("gateway=maybe"), route).is_ok());
        let many = (0..65).map(|i| format!("a{i}=1&")).collect::<String>();
        assert!(QueryString::parse(&format!("/x?{many}").parse().unwrap()).is_err());
    }
}
