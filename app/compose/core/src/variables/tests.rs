//! Changes of variables without the project's files, and generated variables.

use std::path::PathBuf;

use super::*;
use crate::{Generator, Inputs, Options, translate};

const PROJECT: &str = r#"
services:
  db: {image: "db:${TAG:-1}", restart: always, environment: ["PASSWORD=${PASSWORD:?}", DEBUG]}
  web: {image: web, restart: always, env_file: .env, environment: {URL: "db://${PASSWORD}", MODE: fixed}}
  cache: {image: cache, restart: always, depends_on: {db: {condition: service_started, restart: true}}}
"#;

fn options(hosts: &[&str]) -> Options {
    let hosts = hosts.iter().map(|host| host.parse().unwrap()).collect();
    Options {
        name: "shop".into(),
        namespace: "shop".into(),
        hosts,
        ..Options::default()
    }
}

fn changes(words: &str) -> Changes {
    let change = |word: &str| match word.split_once('=') {
        Some((name, value)) => (name.to_owned(), Some(value.to_owned())),
        None => (word.to_owned(), None),
    };
    words.split_whitespace().map(change).collect()
}

fn loader(set: &str) -> compose_model::Options {
    let overrides = with_changes(&BTreeMap::new(), &changes(set));
    compose_model::Options {
        current_directory: "/shop".into(),
        overrides,
        ..Default::default()
    }
}

fn files(project: &str, dotenv: Option<&str>) -> BTreeMap<PathBuf, String> {
    let mut files = BTreeMap::from([(PathBuf::from("/shop/compose.yaml"), project.to_owned())]);
    files.extend(dotenv.map(|text| (PathBuf::from("/shop/.env"), text.to_owned())));
    files
}

fn deploy(dotenv: Option<&str>, set: &str) -> (Variables, AppSpec, BTreeMap<String, Data>) {
    let project = compose_model::load(&loader(set), &files(PROJECT, dotenv)).unwrap();
    deploy_project(&project, set)
}

fn deploy_project(project: &Project, set: &str) -> (Variables, AppSpec, BTreeMap<String, Data>) {
    let mut translation = translate(project, &options(&[]), &Inputs::default()).unwrap();
    let variables = Variables::of(
        project,
        &loader(set),
        &Variables::default(),
        &Selected::default(),
    );
    variables.attach(&mut translation.spec, "shop", b"");
    (
        variables,
        translation.spec,
        translation
            .secrets
            .into_iter()
            .map(|secret| (secret.name, secret.data))
            .collect(),
    )
}

fn change(dotenv: Option<&str>, set: &str, words: &str) -> Result<AppSpec, VariableError> {
    let (variables, spec, secrets) = deploy(dotenv, set);
    let app = App::new("shop", spec.clone());
    Ok(variables
        .revision(&app, &spec, &secrets, b"", &changes(words), "now")?
        .0)
}

#[test]
fn change_gives_the_revision_of_a_deployment() {
    let dotenv = Some("PASSWORD=a\nLOCAL=1");
    assert_eq!(
        change(dotenv, "", "NEW=$x LOCAL=2 MODE=b").unwrap(),
        deploy(dotenv, "NEW=$x LOCAL=2 MODE=b").1
    );
    assert_eq!(
        change(None, "PASSWORD=a OLD=1", "OLD").unwrap(),
        deploy(None, "PASSWORD=a").1
    );
}

#[test]
fn dependents_with_restart_are_replaced_too() {
    let spec = change(None, "PASSWORD=a", "PASSWORD=b").unwrap();
    assert_eq!(spec.secrets, deploy(None, "PASSWORD=b").1.secrets);
    let cache = spec
        .entry(&ObjectId::new("apps", "Deployment", "cache"))
        .unwrap();
    assert_eq!(
        cache["spec"]["template"]["metadata"]["annotations"][app::RESTARTED_AT],
        "now"
    );
}

#[test]
fn variable_in_an_image_needs_a_deployment_unless_its_value_stays() {
    let dotenv = Some("PASSWORD=a\nTAG=2");
    assert!(matches!(
        change(dotenv, "", "TAG=3"),
        Err(VariableError::NeedsDeployment(_))
    ));
    assert!(change(dotenv, "", "TAG=2").is_ok());
    let required = change(None, "PASSWORD=a", "PASSWORD").unwrap_err();
    assert!(
        matches!(required, VariableError::Required(_)) && required.to_string().contains("--stage")
    );
}

#[test]
fn other_local_values_are_named() {
    let running = deploy(Some("PASSWORD=a\nA=1\nB=1\nC=1"), "").0;
    let next = deploy(Some("PASSWORD=b\nA=1\nB=2"), "PASSWORD=c").0;
    assert_eq!(Vec::from_iter(next.changed_by_files(&running)), ["B", "C"]);
}

#[test]
fn template_gets_passwords_routes_volumes_and_files() {
    let text = r#"
services:
  web:
    image: web
    restart: always
    exclude_from_hc: true
    environment: [SERVICE_URL_WEB_3000, "KEY=$SERVICE_PASSWORD_64_KEY", "SERVICE_URL_PREFIX=/x"]
    volumes: ["data:/data", {type: bind, source: ./run, target: /run.sh, content: "echo $A"}]
  api: {image: api, restart: always, environment: ["SERVICE_URL_WEB_81=/api", SERVICE_FQDN_ADMIN_82]}
"#;
    let files = files(text, None);
    let options = options(&["shop.org"]);
    let generator = Generator {
        options: &options,
        key: b"k",
        earlier: &BTreeMap::new(),
        domain: "orlop-1.sslip.io",
    };
    let mut loader = loader("");
    let names = compose_model::generated_variables(&loader, &files);
    loader.fallbacks = generator.values(&names, &Project::default());
    let mut project = compose_model::load(&loader, &files).unwrap();
    let routes = generator.routes(&project, &loader.fallbacks);
    generator.add_routes(&mut project, routes);

    let value =
        |service: &str, key: &str| project.services[service].environment[key].clone().unwrap();
    assert_eq!(value("web", "KEY").len(), 64);
    assert_eq!(value("web", "SERVICE_URL_PREFIX"), "/x");
    assert_eq!(
        generator.values(&names, &project)["SERVICE_URL_WEB_3000"],
        "https://shop.org"
    );
    assert_eq!(
        project.configs["web-file-0"].content.as_deref(),
        Some("echo $A")
    );
    assert_eq!(value("api", "SERVICE_URL_WEB_81"), "https://shop.org/api");

    let spec = translate(&project, &options, &Inputs::default())
        .unwrap()
        .spec;
    let ingress = &spec
        .entry(&ObjectId::new("networking.k8s.io", "Ingress", "api"))
        .unwrap()["spec"];
    assert_eq!(ingress["rules"][0]["host"], "admin-shop.orlop-1.sslip.io");
    assert_eq!(
        ingress["rules"][0]["http"]["paths"][0]["backend"]["service"]["port"]["number"],
        82
    );
    assert_eq!(ingress["rules"][1]["http"]["paths"][0]["path"], "/api");
    assert_eq!(
        ingress["tls"],
        json!([{"hosts": ["shop.org"], "secretName": "tls-shop.org"}])
    );
}

#[test]
fn required_variable_can_default_to_a_generated_one_and_errors_have_no_values() {
    let password = "abcdefgh".repeat(16);
    let mut loader = loader("TOKEN=token-of-the-cluster");
    loader
        .overrides
        .insert("QUOTED".to_owned(), "token-of-a-\"quote\"".to_owned());
    loader.fallbacks = [("SERVICE_PASSWORD_A".to_owned(), password.clone())].into();
    let load = |keys: &str| {
        compose_model::load(
            &loader,
            &files(&format!("services: {{web: {{image: web, {keys}}}}}"), None),
        )
    };

    let project = load(r#"environment: ["KEY=${KEY:?${SERVICE_PASSWORD_A}}"]"#).unwrap();
    assert_eq!(project.services["web"].environment["KEY"], Some(password));

    for keys in [
        r#"user: "${KEY:?not $SERVICE_PASSWORD_A}""#,
        r#"user: "${KEY:?$TOKEN}""#,
        r#"ports: ["$SERVICE_PASSWORD_A"]"#,
        r#"init: "$SERVICE_PASSWORD_A""#,
        r#"init: "$TOKEN""#,
        r#"init: "$QUOTED""#,
        r#"x-orlop: {schedule: "$TOKEN"}"#,
    ] {
        let message = match load(keys) {
            Ok(project) => {
                format!(
                    "{:?}",
                    translate(&project, &options(&[]), &Inputs::default())
                        .err()
                        .unwrap()
                )
            }
            Err(error) => error.message,
        };
        assert!(
            !message.contains("abcdefgh") && !message.contains("token-of"),
            "{keys}: {message}"
        );
    }
}

const SHARED_HOST: &str = r#"
services:
  api: {image: api, restart: always, environment: ["SERVICE_URL_WEB_81=${PREFIX:-/api}"]}
  web: {image: web, restart: always, environment: [SERVICE_URL_WEB]}
  worker: {image: api, restart: always, environment: ["SERVICE_URL_WEB_81=/api"]}
"#;

fn with_routes(text: &str, options: &Options) -> Project {
    let files = files(text, None);
    let generator = Generator {
        options,
        key: b"k",
        earlier: &BTreeMap::new(),
        domain: "orlop-1.sslip.io",
    };
    let mut loader = loader("");
    let names = compose_model::generated_variables(&loader, &files);
    loader.fallbacks = generator.values(&names, &Project::default());
    let mut project = compose_model::load(&loader, &files).unwrap();
    let routes = generator.routes(&project, &loader.fallbacks);
    generator.add_routes(&mut project, routes);
    project
}

#[test]
fn services_cannot_share_a_host_and_a_path() {
    let text = r#"
services:
  api: {image: api, restart: always, x-orlop: {host: shop.org}, environment: [SERVICE_URL_API_81]}
  web: {image: web, restart: always, x-orlop: {host: shop.org}, environment: [SERVICE_URL_WEB_82]}
"#;
    let options = options(&[]);
    let project = with_routes(text, &options);
    let refused = translate(&project, &options, &Inputs::default())
        .err()
        .unwrap();
    assert!(
        refused
            .to_string()
            .contains("api has the host shop.org too")
    );
}

#[test]
fn any_route_of_a_label_chooses_the_host() {
    for flag in ["web=shop.org", "api=shop.org"] {
        let project = with_routes(SHARED_HOST, &options(&[flag]));
        let hosts = Vec::from_iter(project.routes.iter().map(|route| route.host.as_str()));
        assert_eq!(hosts, ["shop.org", "shop.org"], "{flag}");
    }
}

#[test]
fn host_without_a_service_prefers_the_root_path() {
    let options = options(&["shop.org", "www.shop.org"]);
    let project = with_routes(SHARED_HOST, &options);
    let spec = translate(&project, &options, &Inputs::default())
        .unwrap()
        .spec;
    let ingress = spec
        .entry(&ObjectId::new("networking.k8s.io", "Ingress", "web"))
        .unwrap();
    assert_eq!(ingress["spec"]["rules"][1]["host"], "www.shop.org");
}

#[test]
fn repeated_path_is_expanded_in_each_service() {
    let project = with_routes(SHARED_HOST, &options(&["shop.org"]));
    for service in ["api", "worker"] {
        let value = &project.services[service].environment["SERVICE_URL_WEB_81"];
        assert_eq!(value.as_deref(), Some("https://shop.org/api"), "{service}");
    }
}

#[test]
fn variable_in_a_path_needs_a_deployment() {
    let project = with_routes(SHARED_HOST, &options(&[]));
    let (variables, spec, secrets) = deploy_project(&project, "");
    let app = App::new("shop", spec.clone());
    let result = variables.revision(&app, &spec, &secrets, b"", &changes("PREFIX=/v2"), "now");
    assert!(matches!(result, Err(VariableError::NeedsDeployment(_))));
}

#[test]
fn hook_inherits_changes_but_keeps_its_own_values() {
    let text = r#"
services:
  web:
    image: web
    restart: always
    environment: [MODE]
    pre_start: [{command: [migrate]}, {command: [seed], environment: {MODE: a}}]
"#;
    let deploy = |set: &str| {
        let project = compose_model::load(&loader(set), &files(text, None)).unwrap();
        deploy_project(&project, set)
    };
    let (variables, spec, secrets) = deploy("MODE=a");
    let app = App::new("shop", spec.clone());
    let (changed, _) = variables
        .revision(&app, &spec, &secrets, b"", &changes("MODE=b"), "now")
        .unwrap();
    assert_eq!(changed, deploy("MODE=b").1);
}

#[test]
fn stored_environment_without_hook_keys_round_trips() {
    let stored = json!({"entries": {"MODE": "variable"}, "takesAll": false});
    let environment: Environment = serde_json::from_value(stored.clone()).unwrap();
    assert_eq!(json!(environment), stored);
}
