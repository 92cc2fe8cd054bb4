//! The forms in which the API returns lists.
use serde::{Deserialize, Serialize};

/// One page of a list.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, schemars::JsonSchema)]
#[schemars(rename = "{T}Page")]
pub struct ListPage<T> {
    /// The number of matching items, over all pages.
    pub total: usize,
    pub items: Vec<T>,
    /// The URL of the next page.
    pub next: Option<String>,
}

/// One page of a log, newest first.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, schemars::JsonSchema)]
#[schemars(rename = "{T}Log")]
pub struct LogPage<T> {
    pub items: Vec<T>,
    /// The URL of the page with older items.
    pub next: Option<String>,
}

/// A whole list.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, schemars::JsonSchema)]
#[schemars(rename = "{T}List")]
pub struct ItemList<T> {
    #[serde(default)]
    pub total: usize,
    pub items: Vec<T>,
}

impl<T> ListPage<T> {
    /// Converts each item with `show`, keeping the total and the link to the next page.
    pub fn borrowed<'a, U>(&'a self, show: impl FnMut(&'a T) -> U) -> ListPage<U> {
        ListPage {
            total: self.total,
            items: self.items.iter().map(show).collect(),
            next: self.next.clone(),
        }
    }
}

impl<T> FromIterator<T> for ItemList<T> {
    fn from_iter<I: IntoIterator<Item = T>>(items: I) -> Self {
        let items = Vec::from_iter(items);
        Self { total: items.len(), items }
    }
}
