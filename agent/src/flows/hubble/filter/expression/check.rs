//! Checks names and types in an expression, and bounds its cost.
//!
//! No operation makes a longer string or list, and loops cannot be nested. So the time for a flow is at most the size
//! of the expression times the length of a list.

use cel::IdedExpr;
use cel::common::ast::{CallExpr, ComprehensionExpr, Expr, LiteralValue, operators as op};
use prost_reflect::{FieldDescriptor, Kind, MessageDescriptor};

/// Parser, check and interpreter are recursive.
pub(super) const MAX_DEPTH: u16 = 16;
/// A boolean that can be missing.
pub(super) const BOOL_VALUE: &str = "google.protobuf.BoolValue";

const FLOW: &str = "_flow";
const SUPPORTED: &str = "use comparisons, &&, ||, !, ?:, in, [], has, size, contains, startsWith, endsWith, exists, \
                         all, int and uint";

/// A field of the flow that an expression uses.
pub(super) struct Field {
    /// The name that stands for the field in the tree.
    pub(super) variable: String,
    pub(super) path: Vec<FieldDescriptor>,
    /// It is the argument of `has`.
    pub(super) is_test: bool,
}

#[derive(Clone, PartialEq)]
enum Type {
    Bool,
    Number,
    String,
    List(Box<Type>),
    Message(MessageDescriptor),
}

impl Type {
    fn of(field: &FieldDescriptor) -> Self {
        let item = match field.kind() {
            Kind::Bool => Self::Bool,
            Kind::String => Self::String,
            Kind::Message(message) if message.full_name() == BOOL_VALUE => Self::Bool,
            Kind::Message(message) => Self::Message(message),
            _ => Self::Number,
        };
        if field.is_list() {
            Self::List(Box::new(item))
        } else {
            item
        }
    }

    fn name(&self) -> &str {
        match self {
            Self::Bool => "bool",
            Self::Number => "number",
            Self::String => "string",
            Self::List(_) => "list",
            Self::Message(message) => message.name(),
        }
    }

    fn field(&self, name: &str) -> Result<FieldDescriptor, String> {
        let Self::Message(message) = self else {
            return Err(format!("a {} has no fields", self.name()));
        };
        message.get_field_by_name(name).ok_or_else(|| {
            let names: Vec<_> = message
                .fields()
                .map(|field| field.name().to_owned())
                .collect();
            format!(
                "{} has no field {name}: use {}",
                message.name(),
                names.join(", ")
            )
        })
    }
}

/// Replaces fields of the flow by variables, and values of enums by numbers. Returns the fields.
///
/// # Errors
/// Advice for the user, if a name or type is wrong or an operation is not supported.
pub(super) fn check(tree: &mut IdedExpr, flow: &MessageDescriptor) -> Result<Vec<Field>, String> {
    let mut checker = Checker {
        flow,
        fields: Vec::new(),
        loop_variables: Vec::new(),
    };
    match checker.type_of(tree, 0)? {
        Type::Bool => Ok(checker.fields),
        other => Err(format!(
            "the result is a {}: compare it with something",
            other.name()
        )),
    }
}

struct Checker<'a> {
    flow: &'a MessageDescriptor,
    fields: Vec<Field>,
    loop_variables: Vec<(String, Type)>,
}

impl Checker<'_> {
    fn type_of(&mut self, tree: &mut IdedExpr, depth: u16) -> Result<Type, String> {
        if depth > MAX_DEPTH {
            return Err(format!("use at most {MAX_DEPTH} levels"));
        }
        let is_test = matches!(&tree.expr, Expr::Select(select) if select.test);
        if let Some(names) =
            names(&tree.expr).filter(|names| self.loop_variable(names[0]).is_none())
        {
            let (replacement, found) = self.resolve(&names, is_test)?;
            tree.expr = replacement;
            return Ok(found);
        }
        match &mut tree.expr {
            Expr::Literal(LiteralValue::Boolean(_)) => Ok(Type::Bool),
            Expr::Literal(LiteralValue::Int(_) | LiteralValue::UInt(_)) => Ok(Type::Number),
            Expr::Literal(LiteralValue::String(_)) => Ok(Type::String),
            Expr::Ident(name) => self
                .loop_variable(name)
                .ok_or_else(|| format!("{name} is unknown")),
            Expr::Select(select) if !is_test => Ok(Type::of(
                &self
                    .type_of(&mut select.operand, depth + 1)?
                    .field(&select.field)?,
            )),
            Expr::List(list) => match &self.types_of(list.elements.iter_mut(), depth)?[..] {
                [first, rest @ ..] if rest.iter().all(|item| item == first) => {
                    Ok(Type::List(Box::new(first.clone())))
                }
                _ => Err("a list needs values of one type".to_owned()),
            },
            Expr::Call(CallExpr {
                func_name,
                target,
                args,
            }) => result(
                func_name,
                &self.types_of(target.as_deref_mut().into_iter().chain(args), depth)?,
            ),
            Expr::Comprehension(parts) => self.type_of_loop(parts, depth),
            _ => Err(SUPPORTED.to_owned()),
        }
    }

    fn types_of<'t>(
        &mut self,
        trees: impl IntoIterator<Item = &'t mut IdedExpr>,
        depth: u16,
    ) -> Result<Vec<Type>, String> {
        trees
            .into_iter()
            .map(|tree| self.type_of(tree, depth + 1))
            .collect()
    }

    /// Checks `exists` and `all`.
    fn type_of_loop(&mut self, parts: &mut ComprehensionExpr, depth: u16) -> Result<Type, String> {
        if !self.loop_variables.is_empty() {
            return Err("do not use exists or all within another one".to_owned());
        }
        let types = self.types_of([&mut parts.iter_range, &mut parts.accu_init], depth)?;
        let [Type::List(item), Type::Bool] = &types[..] else {
            return Err(SUPPORTED.to_owned());
        };
        self.loop_variables = vec![
            (parts.iter_var.clone(), (**item).clone()),
            (parts.accu_var.clone(), Type::Bool),
        ];
        self.types_of(
            [
                &mut parts.loop_cond,
                &mut parts.loop_step,
                &mut parts.result,
            ],
            depth,
        )?;
        self.loop_variables.clear();
        Ok(Type::Bool)
    }

    fn loop_variable(&self, name: &str) -> Option<Type> {
        self.loop_variables
            .iter()
            .find(|(variable, _)| variable == name)
            .map(|(_, found)| found.clone())
    }

    /// Returns the replacement for a name such as `_flow.source.namespace` or `Verdict.DROPPED`.
    fn resolve(&mut self, names: &[&str], is_test: bool) -> Result<(Expr, Type), String> {
        let unknown = || {
            format!(
                "{} is unknown: use a field such as {FLOW}.verdict",
                names.join(".")
            )
        };
        match names {
            [FLOW, fields @ ..] if !fields.is_empty() => {
                let (mut found, mut path) = (Type::Message(self.flow.clone()), Vec::new());
                for name in fields {
                    let field = found.field(name)?;
                    found = Type::of(&field);
                    path.push(field);
                }
                // Users cannot write such a name.
                let variable = format!("@{}", self.fields.len());
                self.fields.push(Field {
                    variable: variable.clone(),
                    path,
                    is_test,
                });
                Ok((
                    Expr::Ident(variable),
                    if is_test { Type::Bool } else { found },
                ))
            }
            [name, value] | ["flow", name, value] if !is_test => {
                let values = self
                    .flow
                    .parent_pool()
                    .get_enum_by_name(&format!("flow.{name}"));
                let value = values.ok_or_else(unknown)?.get_value_by_name(value);
                let value = value.ok_or_else(|| format!("there is no {}", names.join(".")))?;
                Ok((
                    Expr::Literal(LiteralValue::Int(i64::from(value.number()).into())),
                    Type::Number,
                ))
            }
            _ => Err(unknown()),
        }
    }
}

/// Returns the parts of a name such as `a.b.c`. `None` for other expressions.
fn names(mut expression: &Expr) -> Option<Vec<&str>> {
    let mut names = Vec::new();
    while let Expr::Select(select) = expression {
        if select.test && !names.is_empty() {
            return None;
        }
        names.push(select.field.as_str());
        expression = &select.operand.expr;
    }
    let Expr::Ident(first) = expression else {
        return None;
    };
    names.push(first);
    names.reverse();
    Some(names)
}

/// Returns the type of the result of a function or operator.
fn result(function: &str, arguments: &[Type]) -> Result<Type, String> {
    let is_scalar = |found: &Type| matches!(found, Type::Bool | Type::Number | Type::String);
    match (function, arguments) {
        (
            op::EQUALS
            | op::NOT_EQUALS
            | op::LESS
            | op::LESS_EQUALS
            | op::GREATER
            | op::GREATER_EQUALS,
            [left, right],
        ) if left == right && is_scalar(left) => Ok(Type::Bool),
        (op::IN, [value, Type::List(item)]) if *value == **item && is_scalar(value) => {
            Ok(Type::Bool)
        }
        (op::LOGICAL_AND | op::LOGICAL_OR, [Type::Bool, Type::Bool])
        | (op::LOGICAL_NOT | op::NOT_STRICTLY_FALSE, [Type::Bool])
        | ("contains" | "startsWith" | "endsWith", [Type::String, Type::String]) => Ok(Type::Bool),
        (op::CONDITIONAL, [Type::Bool, left, right]) if left == right => Ok(left.clone()),
        (op::INDEX, [Type::List(item), Type::Number]) => Ok((**item).clone()),
        ("size", [Type::String | Type::List(_)]) | ("int" | "uint", [Type::Number]) => {
            Ok(Type::Number)
        }
        _ => {
            let types: Vec<_> = arguments.iter().map(Type::name).collect();
            let function = function.trim_matches(['_', '@']);
            Err(format!(
                "{function} is not available for {}: {SUPPORTED}",
                types.join(" and ")
            ))
        }
    }
}
