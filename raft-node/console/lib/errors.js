// Explanations of the errors whose text, which is etcd's, does not say what to do next.

/** @type {[RegExp, string][]} */
const EXPLANATIONS = [
  [
    /database space exceeded/,
    "The cluster refuses new data, because it has reached its quota or a disk is full. Overview says which. " +
      "Delete keys and compact, or enlarge the disk or --quota-backend-bytes.",
  ],
  [/required revision has been compacted/, "The history was compacted during this read. Try again."],
  [
    /invalid auth management/,
    "While authentication is enabled, the user root and the role root cannot be deleted, and that user must keep " +
      'that role. To turn authentication off, run "dipperctl auth disable".',
  ],
  [/password length exceeds 72 bytes/, "The password is too long. Choose one of at most 72 bytes in UTF-8."],
  [
    /^etcdserver: permission denied/,
    "Permission denied: your roles, which the Users page lists, do not allow this. " +
      "Changing a lease or a leased key requires write permission on all keys of that lease.",
  ],
  [/requested lease not found/, "The lease does not exist. It may have expired or been revoked."],
  [/too large lease TTL/, "The TTL is too long. Enter at most 9000000000 seconds."],
  [/user name already exists/, "A user with this name already exists. Choose another name."],
  [/role name already exists/, "A role with this name already exists. Choose another name."],
  [/user name not found/, "This user no longer exists."],
  [/role name not found/, "This role no longer exists."],
];

/**
 * Returns the explanation of an error message from the member, if there is one.
 * @type {(message: string) => string | undefined}
 */
export const explainError = (message) => EXPLANATIONS.find(([pattern]) => pattern.test(message))?.[1];
