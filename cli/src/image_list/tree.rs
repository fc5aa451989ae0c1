//! Parses YAML one document or list item at a time, within limits on size, nesting and aliases.

use std::collections::HashMap;
use std::rc::Rc;

use granit_parser::{Event, Parser};

const DEPTH_MAX: usize = 128;
/// The maximum number of YAML values held in memory at once, which is the limit for one document or one item of a
/// top-level list.
const VALUES_MAX: usize = 1_000_000;
/// The maximum total number of values that the YAML aliases of a file may expand to.
const ALIASED_MAX: usize = 1_000_000;
/// The number of bytes of a string that count as one additional value towards the limit on alias expansion.
const VALUE_BYTES: usize = 64;

pub(super) enum Value {
    Text(String),
    List(Vec<Rc<Node>>),
    /// A mapping, stored as alternating keys and values. A key may occur more than once.
    Map(Vec<Rc<Node>>),
}

pub(super) struct Node {
    pub(super) value: Value,
    pub(super) line: usize,
    /// The number of values in this subtree, with aliases expanded. `depth` is its nesting depth.
    pub(super) weight: usize,
    depth: usize,
}

impl Node {
    fn new(value: Value, line: usize) -> Rc<Node> {
        let (weight, depth) = match &value {
            Value::Text(text) => (text.len() / VALUE_BYTES, 0),
            Value::List(parts) | Value::Map(parts) => (
                parts.iter().map(|part| part.weight).sum(),
                parts.iter().map(|part| part.depth).max().unwrap_or(0) + 1,
            ),
        };
        Rc::new(Node {
            value,
            line,
            weight: weight + 1,
            depth,
        })
    }

    pub(super) fn text(&self) -> Option<&str> {
        match &self.value {
            Value::Text(text) => Some(text),
            Value::List(_) | Value::Map(_) => None,
        }
    }

    pub(super) fn items(&self) -> &[Rc<Node>] {
        match &self.value {
            Value::List(items) => items,
            Value::Text(_) | Value::Map(_) => &[],
        }
    }

    /// Returns the entries of a map, including those merged in with YAML's `<<` key. The map's own keys take
    /// precedence.
    pub(super) fn entries(&self) -> Vec<(&str, &Node)> {
        let Value::Map(parts) = &self.value else {
            return Vec::new();
        };
        let pairs = parts
            .as_chunks()
            .0
            .iter()
            .map(|[key, value]| (key.text().unwrap_or_default(), &**value));
        let (merges, mut entries): (Vec<_>, Vec<_>) = pairs.partition(|(key, _)| *key == "<<");
        if !merges.is_empty() {
            let mut keys =
                std::collections::HashSet::<&str>::from_iter(entries.iter().map(|(key, _)| *key));
            let maps = merges
                .into_iter()
                .flat_map(|(_, one)| one.items().iter().map(Rc::as_ref).chain([one]));
            entries.extend(
                maps.flat_map(Node::entries)
                    .filter(|(key, _)| keys.insert(key)),
            );
        }
        entries
    }

    pub(super) fn get(&self, key: &str) -> Option<&Node> {
        self.entries()
            .into_iter()
            .find(|(own, _)| *own == key)
            .map(|(_, value)| value)
    }
}

/// A list or map that is still being parsed.
struct Open {
    parts: Vec<Rc<Node>>,
    is_map: bool,
    anchor: usize,
    line: usize,
}

#[derive(Default)]
struct Builder {
    open: Vec<Open>,
    anchors: HashMap<usize, Rc<Node>>,
    /// The number of values currently in memory. `item_values` is how many of them will be freed after the current list
    /// item.
    values: usize,
    item_values: usize,
    aliased: usize,
}

impl Builder {
    /// Returns true if the next node is an item of a top-level list, or of the `items` field of a Kubernetes list.
    /// Returns false if that list has a YAML anchor.
    fn is_at_item(&self) -> bool {
        match &self.open[..] {
            [list] => !list.is_map && list.anchor == 0,
            [root, list] => {
                let key = root
                    .parts
                    .last()
                    .filter(|_| root.is_map && root.parts.len() % 2 == 1);
                !list.is_map
                    && list.anchor == 0
                    && key.is_some_and(|key| key.text() == Some("items"))
            }
            _ => false,
        }
    }

    /// Processes one parser event. If the event completes a node, returns that node.
    fn take(&mut self, event: Event<'_>, line: usize) -> Result<Option<Rc<Node>>, String> {
        if self.is_at_item() {
            self.item_values = 0;
        }
        let is_map = matches!(event, Event::MappingStart { .. });
        let (node, anchor) = match event {
            Event::DocumentStart { .. } => {
                *self = Builder {
                    aliased: self.aliased,
                    ..Builder::default()
                };
                return Ok(None);
            }
            Event::SequenceStart {
                anchor_id: anchor, ..
            }
            | Event::MappingStart {
                anchor_id: anchor, ..
            } => {
                self.open.push(Open {
                    parts: Vec::new(),
                    is_map,
                    anchor,
                    line,
                });
                return self.check(0).map(|()| None);
            }
            Event::SequenceEnd { .. } | Event::MappingEnd { .. } => {
                let Some(open) = self.open.pop() else {
                    return Ok(None);
                };
                let value = if open.is_map {
                    Value::Map(open.parts)
                } else {
                    Value::List(open.parts)
                };
                (Node::new(value, open.line), open.anchor)
            }
            Event::Scalar {
                value, anchor_id, ..
            } => (Node::new(Value::Text(value.into_owned()), line), anchor_id),
            Event::Alias { anchor_id, .. } => {
                let node = self
                    .anchors
                    .get(&anchor_id)
                    .ok_or("a YAML alias is used inside the definition of its own anchor")?;
                self.aliased += node.weight;
                (node.clone(), 0)
            }
            _ => return Ok(None),
        };
        self.values += 1;
        self.item_values += 1;
        if anchor != 0 {
            // An anchored node stays in memory after its list item ends, so its values must keep counting towards the
            // limit.
            self.item_values = 0;
            self.anchors.insert(anchor, node.clone());
        }
        self.check(node.depth).map(|()| Some(node))
    }

    fn check(&self, depth: usize) -> Result<(), String> {
        if self.open.len() + depth > DEPTH_MAX {
            Err(format!("the YAML is nested deeper than {DEPTH_MAX} levels"))
        } else if self.values > VALUES_MAX {
            Err(format!(
                "a document or list item has more than {VALUES_MAX} values"
            ))
        } else if self.aliased > ALIASED_MAX {
            Err(format!(
                "the YAML aliases expand to more than {ALIASED_MAX} values"
            ))
        } else {
            Ok(())
        }
    }
}

/// Parses a YAML stream. Calls `visit(item, true)` for each item of a top-level or Kubernetes list, and then
/// `visit(document, false)` for the document without those items.
pub(super) fn parse(
    text: impl Iterator<Item = char>,
    mut visit: impl FnMut(&Node, bool) -> Result<(), String>,
) -> Result<(), String> {
    let mut builder = Builder::default();
    for event in Parser::new_from_iter(text) {
        let (event, span) =
            event.map_err(|error| format!("line {}: {}", error.marker().line(), error.info()))?;
        let line = span.start.line();
        let Some(node) = builder
            .take(event, line)
            .map_err(|problem| format!("line {line}: {problem}"))?
        else {
            continue;
        };
        if builder.is_at_item() {
            builder.values -= builder.item_values;
            visit(&node, true)?;
        } else if let Some(open) = builder.open.last_mut() {
            open.parts.push(node);
        } else {
            visit(&node, false)?;
        }
    }
    Ok(())
}
