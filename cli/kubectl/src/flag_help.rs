//! Help texts of flags that several commands have.

/// `-A`, `--all-namespaces`.
pub const ALL_NAMESPACES: &str = "Use all namespaces; --namespace is then ignored";
/// `-c`, `--container`.
pub const CONTAINER: &str = "Container name; default is the pod's default container";
/// `--dry-run`.
pub const DRY_RUN: &str =
    "Preview only: `client` prints the result locally, `server` validates it without saving";
/// `--field-selector`.
pub const FIELD_SELECTOR: &str = "Field selector, such as status.phase=Running; supports =, == and !=. The fields depend on the type";
/// `-f`, `--filename`.
pub const FILENAME: &str = "Manifest file, directory or URL, or - for stdin; can be repeated";
/// `--field-manager`.
pub const FIELD_MANAGER: &str = "Name recorded as the owner of the changed fields";
/// `--local`.
pub const LOCAL: &str = "Use the objects in the manifests of -f, and do not contact the server";
/// `--chunk-size`.
pub const CHUNK_SIZE: &str = "Page size of list requests; 0 disables paging";
/// `--pod-running-timeout`.
pub const POD_RUNNING_TIMEOUT: &str = "Time to wait until a workload or service has a pod";
/// `--grace-period`.
pub const GRACE_PERIOD: &str =
    "Seconds for graceful termination; negative uses the pod's own value";
/// `--ignore-not-found`.
pub const IGNORE_NOT_FOUND: &str = "Succeed if a resource does not exist";
/// `--no-headers`.
pub const NO_HEADERS: &str = "Omit the header line";
/// `-o`, `--output`, of commands that print resources.
pub const OUTPUT: &str =
    "Output format: json, yaml, name, wide, jsonpath=…, go-template=…, custom-columns=…";
/// `-o`, `--output`, of commands that can only print names instead of their usual message.
pub const OUTPUT_NAME: &str = "Output format: name";
/// `--overwrite`.
pub const OVERWRITE: &str = "Allow existing values to be changed";
/// `-R`, `--recursive`.
pub const RECURSIVE: &str = "Read directories given with -f recursively";
/// `--resource-version`.
pub const RESOURCE_VERSION: &str = "Fail unless this is the current resourceVersion";
/// `-l`, `--selector`.
pub const SELECTOR: &str =
    "Label selector, such as app=web,tier!=db or 'env in (dev,test)'; all conditions must match";
/// `--timeout`.
pub const TIMEOUT: &str = "Time to wait before giving up; 0 waits forever";
/// `--validate`.
pub const VALIDATE: &str = "Handling of unknown fields: strict (reject), warn or ignore";
/// Positional argument of commands that need one pod.
pub const POD: &str = "Pod name, or TYPE/NAME for one pod of a workload or service";
/// Help of `--detach-keys`.
pub const DETACH_KEYS: &str = "Keys that detach from the container (with --stdin and --tty)";
