//! Decides whether Orlop serves an Ingress, and in which *dialect*.
//!
//! Orlop also serves the classes `nginx` and `traefik`, unless another controller has them. The
//! dialect names the controller whose defaults the Ingress then gets.

/// Name of Orlop in `spec.controller` of an IngressClass and in `spec.controllerName` of a
/// GatewayClass.
pub const CONTROLLER_NAME: &str = "orlop.dev/gateway";
/// Name of Orlop's own IngressClass and GatewayClass.
pub const OWN_CLASS: &str = "orlop";
/// Deprecated annotation of an Ingress with the name of its class. See [`dialect`] for its
/// precedence.
pub const CLASS_ANNOTATION: &str = "kubernetes.io/ingress.class";
/// Annotation of an IngressClass: with the value `true`, it is the class of Ingresses that name
/// none.
pub const IS_DEFAULT: &str = "ingressclass.kubernetes.io/is-default-class";
/// Classes that are served without an IngressClass, each with the controller that usually has it.
const IMPLICIT: [(&str, &str, Dialect); 2] = [
    ("nginx", "k8s.io/ingress-nginx", Dialect::Nginx),
    ("traefik", "traefik.io/ingress-controller", Dialect::Traefik),
];

/// Relevant fields of an IngressClass.
#[derive(Clone, Debug)]
pub struct Class {
    /// Name.
    pub name: String,
    /// `spec.controller`.
    pub controller: String,
    /// Whether [`IS_DEFAULT`] is `true`.
    pub is_default: bool,
}

/// Controller whose defaults an Ingress gets.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Dialect {
    /// Orlop.
    Orlop,
    /// ingress-nginx.
    Nginx,
    /// Traefik.
    Traefik,
}

/// Reason why Orlop does not serve an Ingress.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NotServed {
    /// The Ingress is left to another controller.
    #[error("the Ingress belongs to another controller")]
    OtherController,
    /// The class with this name does not exist.
    #[error(
        "IngressClass {0} does not exist, so Orlop does not serve the Ingress; use the class \
         {OWN_CLASS}, or create the class with the controller {CONTROLLER_NAME}"
    )]
    MissingClass(String),
}

/// Returns the dialect of an Ingress with this `spec.ingressClassName` and [`CLASS_ANNOTATION`].
///
/// The field has precedence, as in other controllers, unless it names one of Orlop's
/// IngressClasses: admission fills the field in when an Ingress is created without a class, so an
/// annotation that the user added later must be able to override it.
///
/// # Errors
/// Fails if the Ingress belongs to another controller, or its class does not exist.
pub fn dialect(
    field: Option<&str>,
    annotation: Option<&str>,
    classes: &[Class],
) -> Result<Dialect, NotServed> {
    let is_ours = |class: &Class| class.controller == CONTROLLER_NAME;
    let yields_to_annotation = |name: &&str| {
        annotation.is_some()
            && classes
                .iter()
                .any(|class| class.name == *name && is_ours(class))
    };
    let field = field.filter(|name| !yields_to_annotation(name));

    // An Ingress without a class is served if there is a default class, and all default classes are
    // Orlop's.
    let Some(name) = field.or(annotation) else {
        let mut defaults = classes.iter().filter(|class| class.is_default).peekable();
        let is_served = defaults.peek().is_some() && defaults.all(is_ours);
        return if is_served {
            Ok(Dialect::Orlop)
        } else {
            Err(NotServed::OtherController)
        };
    };

    let implicit_class = IMPLICIT.iter().find(|(class, ..)| *class == name);
    if let Some(class) = classes.iter().find(|class| class.name == name) {
        if !is_ours(class) {
            return Err(NotServed::OtherController);
        }
        return match implicit_class {
            Some((_, _, dialect)) => Ok(*dialect),
            None => Ok(Dialect::Orlop),
        };
    }

    // If the usual controller is installed, it serves an Ingress with the annotation even without
    // an IngressClass of that name. Leave such an Ingress to it.
    if let Some((_, usual_controller, dialect)) = implicit_class {
        let is_installed = classes
            .iter()
            .any(|class| class.controller == *usual_controller);
        if field.is_some() || !is_installed {
            return Ok(*dialect);
        }
    }
    Err(NotServed::MissingClass(name.to_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn field_and_annotation_select_the_class() {
        let classes = [
            ("orlop", CONTROLLER_NAME),
            ("gitlab-nginx", "k8s.io/ingress-nginx"),
        ]
        .map(|(name, controller)| Class {
            name: name.into(),
            controller: controller.into(),
            is_default: false,
        });
        for (field, annotation, expected) in [
            (Some("nginx"), None, Ok(Dialect::Nginx)),
            (
                None,
                Some("nginx"),
                Err(NotServed::MissingClass("nginx".into())),
            ),
            (None, Some("traefik"), Ok(Dialect::Traefik)),
            (Some("orlop"), Some("traefik"), Ok(Dialect::Traefik)),
            (
                Some("gitlab-nginx"),
                Some("traefik"),
                Err(NotServed::OtherController),
            ),
        ] {
            assert_eq!(
                dialect(field, annotation, &classes),
                expected,
                "{field:?} {annotation:?}"
            );
        }
    }
}
