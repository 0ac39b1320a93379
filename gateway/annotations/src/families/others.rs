//! Annotations of the controllers that Orlop does not imitate.
//!
//! For most names, [`entry_for_unknown_name`](crate::table::entry_for_unknown_name) guesses
//! correctly whether they restrict access. These families list only the exceptions.

use crate::table::{Family, block, harmless, obey, report};
use crate::value::{boolean, is_off, nginx_size, set_once};

const RESTRICTS: &str = "it can restrict access, and Orlop does not support it";
const UNSUPPORTED: &str = "Orlop does not support it";

pub(super) const KUBERNETES: Family = Family {
    title: "Kubernetes",
    prefixes: "kubernetes.io",
    entries: &[
        obey(
            "ingress.class",
            "class of the Ingress, unless `spec.ingressClassName` names one that is no \
             IngressClass of Orlop",
            |_, _| Ok(()),
        ),
        obey(
            "tls-acme",
            "see [certificates](../guides/certificates.md)",
            |_, _| Ok(()),
        ),
        obey(
            "ingress.allow-http",
            "`false` serves the paths only over HTTPS",
            |settings, value| boolean(value).map(|allows| settings.routing.omits_http |= !allows),
        ),
        report("ingress.*", UNSUPPORTED),
        harmless("*", "no Ingress controller reads it"),
    ],
};

pub(super) const HAPROXY: Family = Family {
    title: "HAProxy",
    prefixes: "haproxy.org haproxy.com haproxy-ingress.github.io *haproxy.router.openshift.io",
    entries: &[block("config-* cr-* route-acl src-ip-header", RESTRICTS)],
};

pub(super) const F5_NGINX: Family = Family {
    title: "F5 NGINX and BIG-IP",
    prefixes: "nginx.org nginx.com *.nginx.org *.f5.com",
    entries: &[
        block(
            "app-protect-* irules listen-ports listen-ports-ssl",
            RESTRICTS,
        ),
        block(
            "mergeable-ingress-type",
            "a minion inherits the restrictions of its master; merge the Ingresses",
        ),
    ],
};

pub(super) const KONG: Family = Family {
    title: "Kong",
    prefixes: "konghq.com *.konghq.com",
    entries: &[
        block("headers.* methods override snis", RESTRICTS),
        report("upstream-policy", UNSUPPORTED),
    ],
};

pub(super) const AWS: Family = Family {
    title: "AWS Load Balancer Controller",
    prefixes: "alb.ingress.kubernetes.io",
    entries: &[
        block(
            "scheme",
            "an internal load balancer is not public, but the nodes may be",
        )
        .harmless_if(|value| value == "internet-facing"),
        block("auth-type", RESTRICTS).harmless_if(|value| value == "none"),
        block("actions.* conditions.*", RESTRICTS),
        report("ssl-policy", UNSUPPORTED),
    ],
};

pub(super) const CONTOUR: Family = Family {
    title: "Contour",
    prefixes: "projectcontour.io contour.heptio.com",
    entries: &[],
};

pub(super) const APISIX: Family = Family {
    title: "APISIX",
    prefixes: "*.apisix.apache.org",
    entries: &[
        block("enable-csrf", RESTRICTS).harmless_if(is_off),
        block("svc-namespace", UNSUPPORTED),
    ],
};

pub(super) const AUTHENTICATING_PROXIES: Family = Family {
    title: "Pomerium, Skipper, ngrok and Tailscale",
    prefixes: "ingress.pomerium.io k8s.ngrok.com tailscale.com zalando.org",
    entries: &[block("*", RESTRICTS)],
};

pub(super) const LEGACY: Family = Family {
    title: "Former prefix of several controllers",
    prefixes: "ingress.kubernetes.io",
    entries: &[
        obey(
            "proxy-body-size",
            "as in ingress-nginx",
            |settings, value| set_once(&mut settings.max_body_bytes, nginx_size(value)),
        ),
        obey("ssl-redirect", "as in ingress-nginx", |settings, value| {
            set_once(&mut settings.redirects.to_https, boolean(value))
        }),
        obey(
            "force-ssl-redirect",
            "as in ingress-nginx",
            |settings, value| {
                boolean(value).map(|forces| settings.redirects.forces_https |= forces)
            },
        ),
        block("config-*", RESTRICTS),
        harmless(
            "backends forwarding-rule https-* ssl-cert target-proxy url-map",
            "status that GKE has written",
        ),
    ],
};

pub(crate) const GKE_SERVICE: Family = Family {
    title: "GKE, at a Service",
    prefixes: "cloud.google.com beta.cloud.google.com",
    entries: &[
        block(
            "backend-config",
            "a BackendConfig can require Identity-Aware Proxy or Cloud Armor",
        ),
        harmless("*", "it restricts nothing"),
    ],
};

pub(super) const REMAINING: Family = Family {
    title: "Istio, Azure, GKE, Cilium, Emissary, Higress, OpenShift, Citrix and others",
    prefixes: "*.ingress.kubernetes.io *istio.io networking.gke.io ingress.gcp.kubernetes.io \
        ingress.cilium.io getambassador.io higress.io *route.openshift.io ingress.citrix.com \
        ingress.appscode.com ingress.bluemix.net *traefik.io bunkerweb.io",
    entries: &[block("appgw-ssl-profile config", RESTRICTS)],
};
