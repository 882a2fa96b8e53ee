{{- if include "nova.classes" . }}
{{- $classes := include "nova.classes" . | splitList " " }}
{{ include "nova.admissionPolicy" "nova-pods" }}
spec:
  matchConstraints:
    # Other updates cannot change these fields, and must keep working for pods that predate a stricter setting.
    resourceRules:
      - {apiGroups: [""], apiVersions: [v1], resources: [pods], operations: [CREATE]}
      - {apiGroups: [""], apiVersions: [v1], resources: [pods/ephemeralcontainers], operations: [UPDATE]}
  matchConditions:
    - {name: nova-class, expression: "object.spec.?runtimeClassName.orValue('') in ['nova', 'nova-runc']"}
  variables:
    - name: contexts
      expression: >-
        (object.spec.containers + object.spec.?initContainers.orValue([]) + object.spec.?ephemeralContainers.orValue([]))
        .filter(c, has(c.securityContext)).map(c, c.securityContext)
    - {name: annotations, expression: "object.metadata.?annotations.orValue({})"}
    - {name: volumes, expression: "object.spec.?volumes.orValue([])"}
    - name: unlistedDrivers
      expression: >-
        variables.volumes.filter(v, has(v.csi)).map(v, string(v.csi.driver))
        .filter(driver, !(driver in {{ prepend (.Values.admission.inlineCSIDrivers | default list) "csi.aether.io" | toJson }}))
  validations:
    - expression: request.namespace != '{{ .Release.Namespace }}'
      message: nova pods cannot run in nova's own namespace, which holds its keys; use another namespace
    - expression: "!object.spec.?hostNetwork.orValue(false)"
      message: hostNetwork would bypass the supervisor; remove it
    - expression: "!variables.contexts.exists(c, c.?privileged.orValue(false))"
      message: a privileged container could bypass the supervisor; remove securityContext.privileged
    {{- range $field := list "PID" "IPC" }}
    {{- if not (get $.Values.admission (print "allowHost" $field)) }}
    - expression: "!object.spec.?host{{ $field }}.orValue(false)"
      message: host{{ $field }} could bypass the supervisor; remove it, or set the chart's admission.allowHost{{ $field }}
    {{- end }}
    {{- end }}
    {{- if not .Values.admission.allowHostPath }}
    - expression: "!variables.volumes.exists(v, has(v.hostPath))"
      message: a hostPath volume could bypass the supervisor; remove it, or set the chart's admission.allowHostPath
    {{- end }}
    - expression: >-
        variables.volumes.all(v, has(v.configMap) || has(v.secret) || has(v.projected) || has(v.downwardAPI) ||
        has(v.emptyDir) || has(v.persistentVolumeClaim) || has(v.ephemeral) || has(v.csi) || has(v.image) || has(v.hostPath))
      message: an inline network volume, such as nfs, would bypass the supervisor; use a PersistentVolumeClaim
    - expression: size(variables.unlistedDrivers) == 0
      messageExpression: >-
        'an inline volume of the CSI driver ' + variables.unlistedDrivers[0] + ' could bypass the supervisor; use a ' +
        'PersistentVolumeClaim, or add the driver to the chart value admission.inlineCSIDrivers'
    # The capabilities of the "baseline" Pod Security Standard. In a VM, others affect only the pod's own kernel.
    - expression: >-
        object.spec.runtimeClassName == 'nova' || variables.contexts.all(c, c.?procMount.orValue('') != 'Unmasked' &&
        c.?capabilities.?add.orValue([]).all(name, name in ['AUDIT_WRITE', 'CHOWN', 'DAC_OVERRIDE', 'FOWNER', 'FSETID',
        'KILL', 'MKNOD', 'NET_BIND_SERVICE', 'SETFCAP', 'SETGID', 'SETPCAP', 'SETUID', 'SYS_CHROOT']))
      message: >-
        under nova-runc, an unmasked /proc or capabilities beyond the baseline Pod Security Standard could bypass the
        supervisor; remove them, or use the class nova; for kubectl debug, use --profile=baseline
    - expression: >-
        variables.annotations[?'required-plugins.noderesource.dev/pod'].orValue('')
        .matches(r'^\[("?[\w.-]+"?, ?)*"?nova"?(, ?"?[\w.-]+"?)*\]$')
      message: the annotation required-plugins.noderesource.dev/pod must list nova; remove it, and nova's webhook adds it
{{ include "nova.admissionPolicy" "nova-pod-annotations" }}
spec:
  matchConstraints:
    # A status update can also change annotations.
    resourceRules:
      - {apiGroups: [""], apiVersions: [v1], resources: [pods, pods/status], operations: [CREATE, UPDATE]}
  matchConditions:
    - {name: nova-class, expression: "object.spec.?runtimeClassName.orValue('') in ['nova', 'nova-runc']"}
  variables:
    - {name: new, expression: "object.metadata.?annotations.orValue({})"}
    - {name: old, expression: "oldObject == null ? {} : oldObject.metadata.?annotations.orValue({})"}
    - name: changed
      expression: >-
        variables.new.filter(key, !(key in variables.old) || variables.old[key] != variables.new[key]) +
        variables.old.filter(key, !(key in variables.new))
    # Overrides of NRI's required plugins, requests to its device injector, Kata's configuration, and Multus networks.
    - name: forbidden
      expression: >-
        variables.changed.filter(key, key != 'required-plugins.noderesource.dev/pod' &&
        (key.matches(r'^[^/]*\.noderesource\.dev(/|$)|^(devices|mounts)\.nri\.io(/|$)|^io\.katacontainers\.') ||
        key in ['k8s.v1.cni.cncf.io/networks', 'v1.multus-cni.io/default-network']))
    - name: immutable
      expression: >-
        variables.changed.filter(key, key in ['required-plugins.noderesource.dev/pod', 'endpoint.aether.io/uds-socket'] ||
        key.matches(r'^([^/]*\.)?nova\.io/'))
  validations:
    - expression: size(variables.forbidden) == 0
      messageExpression: "'the annotation ' + variables.forbidden[0] + ' could bypass the supervisor; remove it'"
    - expression: oldObject == null || size(variables.immutable) == 0
      messageExpression: "'the annotation ' + variables.immutable[0] + ' is immutable; replace the pod to change it'"
    # Only on creation, so that existing pods can still be updated after the maximum is lowered.
    - expression: >-
        oldObject != null || variables.new.all(key, key != 'nova.io/max-connections' ||
        (variables.new[key].matches('^[0-9]{1,9}$') && int(variables.new[key]) >= 16 &&
        int(variables.new[key]) <= {{ int .Values.admission.maxConnections }}))
      message: >-
        the annotation nova.io/max-connections must be a whole number from 16 to
        {{ int .Values.admission.maxConnections }}, which is the chart's admission.maxConnections
{{ include "nova.admissionPolicy" "nova-required-class" }}
spec:
  matchConstraints:
    namespaceSelector:
      matchExpressions:
        - {key: nova.io/runtime-class, operator: Exists}
        - {key: kubernetes.io/metadata.name, operator: NotIn, values: [{{ quote .Release.Namespace }}]}
    resourceRules:
      - {apiGroups: [""], apiVersions: [v1], resources: [pods], operations: [CREATE]}
  variables:
    - {name: class, expression: "namespaceObject.metadata.labels['nova.io/runtime-class']"}
  validations:
    # The label can be older than the chart's values.
    - expression: variables.class in {{ toJson $classes }}
      message: this namespace's label nova.io/runtime-class names no enabled class; set it to {{ join " or " $classes }}
    - expression: object.spec.?runtimeClassName.orValue('') == variables.class
      messageExpression: "'this namespace requires the class ' + variables.class + '; remove runtimeClassName, and nova sets it'"
{{ include "nova.admissionPolicy" "nova-required-profiles" }}
spec:
  matchConstraints:
    namespaceSelector:
      matchLabels: {nova.io/require-syscall-profiles: "true"}
    resourceRules:
      - {apiGroups: [""], apiVersions: [v1], resources: [pods], operations: [CREATE]}
  validations:
    - expression: object.spec.?runtimeClassName.orValue('') in ['nova', 'nova-runc']
      message: this namespace requires syscall profiles; set runtimeClassName to {{ join " or " $classes }}
{{- range $label := list "require-syscall-profiles" "strict" }}
{{ include "nova.admissionPolicy" (printf "nova-%s-exec" $label) }}
spec:
  matchConstraints:
    namespaceSelector:
      matchLabels: {nova.io/{{ $label }}: "true"}
    resourceRules:
      - {apiGroups: [""], apiVersions: [v1], resources: [pods/exec], operations: [CONNECT]}
  validations:
    - expression: "false"
      message: >-
        this namespace requires syscall profiles, which exec would bypass; use kubectl debug with an image that has a
        SyscallProfile
      reason: Forbidden
{{- end }}
{{ include "nova.admissionPolicy" "nova-strict" }}
spec:
  matchConstraints:
    namespaceSelector:
      matchLabels: {nova.io/strict: "true"}
    resourceRules:
      - {apiGroups: [""], apiVersions: [v1], resources: [pods, pods/ephemeralcontainers], operations: [CREATE, UPDATE]}
  matchConditions:
    - {{ include "nova.startsContainer" . | indent 6 | trim }}
  {{- $lists := list "containers" "initContainers" "ephemeralContainers" }}
  variables:
    - {name: hostPaths, expression: "object.spec.?volumes.orValue([]).filter(v, has(v.hostPath)).map(v, v.name)"}
    - {name: runAsNonRoot, expression: "object.spec.?securityContext.?runAsNonRoot.orValue(false)"}
    - {name: runAsUser, expression: "object.spec.?securityContext.?runAsUser.orValue(-1)"}
    # The changes that each container needs. They form one message, because the API server reports only one failure.
    {{- range $lists }}
    - name: {{ . }}
      expression: >-
        object.spec.?{{ . }}.orValue([]).map(c, {'name': string(c.name), 'changes': ([
        c.?securityContext.?runAsNonRoot.orValue(variables.runAsNonRoot) ? '' : 'set securityContext.runAsNonRoot to true',
        c.?securityContext.?runAsUser.orValue(variables.runAsUser) != 0 ? '' : 'set securityContext.runAsUser above 0',
        !c.?securityContext.?allowPrivilegeEscalation.orValue(true) ? '' : 'set securityContext.allowPrivilegeEscalation to false',
        'ALL' in c.?securityContext.?capabilities.?drop.orValue([]) ? '' : 'set securityContext.capabilities.drop to [ALL]',
        size(c.?securityContext.?capabilities.?add.orValue([])) == 0 ? '' : 'remove securityContext.capabilities.add',
        c.?securityContext.?readOnlyRootFilesystem.orValue(false) ? '' : 'set securityContext.readOnlyRootFilesystem to true',
        c.image.matches('@sha256:[0-9a-f]{64}$') ? '' : 'set image to NAME@sha256:... with the digest of a SyscallProfile'] +
        c.?env.orValue([]).filter(e, e.?valueFrom.?secretKeyRef.hasValue())
        .map(e, 'replace env[' + e.name + '].valueFrom.secretKeyRef with a Credential') +
        c.?envFrom.orValue([]).filter(e, has(e.secretRef)).map(e, 'replace envFrom.secretRef with a Credential'))
        .filter(change, change != '').join(', ')}).filter(c, c.changes != '')
    {{- end }}
  validations:
    - expression: object.spec.?runtimeClassName.orValue('') == 'nova'
      message: >-
        this namespace is strict; set spec.runtimeClassName to nova
        {{- if not .Values.kata.enabled }}, which needs the chart's kata.enabled{{ end }}
    # The exceptions in the chart's admission values do not apply here.
    {{- range list "hostPID" "hostIPC" }}
    - expression: "!object.spec.?{{ . }}.orValue(false)"
      message: this namespace is strict; remove spec.{{ . }}
    {{- end }}
    - expression: size(variables.hostPaths) == 0
      messageExpression: "'this namespace is strict; remove spec.volumes[' + variables.hostPaths[0] + '].hostPath'"
    {{- range $lists }}
    - expression: size(variables.{{ . }}) == 0
      messageExpression: >-
        'this namespace is strict; in spec.{{ . }}[' + variables.{{ . }}[0].name + '], ' + variables.{{ . }}[0].changes
      # Replaces a message of over 5 KiB, which only the environment can cause.
      message: this namespace is strict; in spec.{{ . }}, replace each secretKeyRef and secretRef with a Credential
    {{- end }}
{{ include "nova.admissionPolicy" "nova-profile-status" }}
spec:
  matchConstraints:
    resourceRules:
      - {apiGroups: [nova.io], apiVersions: ["*"], resources: [syscallprofiles/status], operations: [UPDATE]}
  validations:
    - expression: request.userInfo.username == 'system:serviceaccount:{{ .Release.Namespace }}:nova-controller'
      message: only nova's controller may write this status, which holds the approved profile
      reason: Forbidden
{{ include "nova.admissionPolicy" "nova-namespace-labels" }}
spec:
  matchConstraints:
    # A RoleBinding can let the users of a namespace update the Namespace object itself.
    resourceRules:
      - apiGroups: [""]
        apiVersions: [v1]
        resources: [namespaces, namespaces/status, namespaces/finalize]
        operations: [CREATE, UPDATE]
  variables:
    - {name: new, expression: "object.metadata.?labels.orValue({})"}
    - {name: old, expression: "oldObject == null ? {} : oldObject.metadata.?labels.orValue({})"}
    # Unchanged values are not checked, so that a namespace whose class has been disabled can still be deleted.
    - {name: written, expression: "variables.new.filter(key, !(key in variables.old) || variables.old[key] != variables.new[key])"}
    - {name: isAdmin, expression: "authorizer.group('node.k8s.io').resource('runtimeclasses').name('nova').check('update').allowed()"}
  validations:
    - expression: >-
        variables.old.all(key, !key.startsWith('nova.io/') || (key in variables.new && !(key in variables.written))) ||
        variables.isAdmin
      message: changing a namespace's nova.io labels requires permission to update the RuntimeClass nova
      reason: Forbidden
    # The other labels only add restrictions, so any user may add them.
    - expression: "!('nova.io/mode' in variables.written) || variables.isAdmin"
      message: the label nova.io/mode lifts the namespace's policy, so it requires permission to update the RuntimeClass nova
      reason: Forbidden
    - expression: "!('nova.io/mode' in variables.written) || variables.new['nova.io/mode'] == 'audit'"
      message: the only value of the label nova.io/mode is audit; to enforce the namespace's policy, remove the label
    - expression: "!('nova.io/record-syscalls' in variables.written) || variables.isAdmin"
      message: the label nova.io/record-syscalls requires permission to update the RuntimeClass nova
      reason: Forbidden
    - expression: "!('nova.io/record-syscalls' in variables.written) || variables.new['nova.io/record-syscalls'] == 'true'"
      message: the only value of the label nova.io/record-syscalls is true; to stop recording, remove the label
    - expression: "!('nova.io/strict' in variables.written) || variables.new['nova.io/strict'] in ['true', 'false']"
      message: this value would enforce nothing; set the label nova.io/strict to true or false
    - expression: >-
        !('nova.io/runtime-class' in variables.written) || variables.new['nova.io/runtime-class'] in {{ toJson $classes }}
      message: >-
        the label nova.io/runtime-class must be {{ join " or " $classes }}; the chart's kata.enabled and runc.enabled
        select the classes
    - expression: "!('nova.io/runtime-class' in variables.written) || object.metadata.name != '{{ .Release.Namespace }}'"
      message: nova pods cannot run in nova's own namespace, which holds its keys; use another namespace
{{ include "nova.admissionPolicy" "nova-runtime-classes" }}
spec:
  matchConstraints:
    resourceRules:
      - {apiGroups: [node.k8s.io], apiVersions: [v1], resources: [runtimeclasses], operations: [CREATE]}
  validations:
    - expression: >-
        object.metadata.name == object.handler || ![object.metadata.name, object.handler].exists(n, n in ['nova', 'nova-runc'])
      message: admission recognizes nova pods by class name, so nova's handlers and classes must have the same name
{{ include "nova.admissionPolicy" "nova-events" }}
spec:
  matchConstraints:
    # A node also has the credentials of its kubelet, which may create and patch any Event.
    resourceRules:
      - {apiGroups: ["", events.k8s.io], apiVersions: [v1], resources: [events], operations: [CREATE, UPDATE]}
  matchConditions:
    - name: nova-event
      expression: >-
        [dyn(object), dyn(oldObject)].exists(event, event != null && (
        'nova.io/audit-record' in event.metadata.?annotations.orValue({}) ||
        event.?reportingController.orValue('') == 'nova.io/agent' ||
        event.?reportingComponent.orValue('') == 'nova.io/agent' ||
        event.?source.?component.orValue('') == 'nova.io/agent' ||
        event.?deprecatedSource.?component.orValue('') == 'nova.io/agent'))
  validations:
    - expression: request.userInfo.username == 'system:serviceaccount:{{ .Release.Namespace }}:nova-node'
      message: only nova's agents may write Events that have their name or an audit record
      reason: Forbidden
{{ include "nova.admissionPolicy" "nova-agents" }}
spec:
  matchConstraints:
    resourceRules:
      - {apiGroups: [nova.io], apiVersions: ["*"], resources: [nodeconfigs/status], operations: [UPDATE]}
      - {apiGroups: [events.k8s.io], apiVersions: [v1], resources: [events], operations: [CREATE]}
      - {apiGroups: [certificates.k8s.io], apiVersions: [v1], resources: [certificatesigningrequests], operations: [CREATE]}
  matchConditions:
    - {name: agent, expression: "request.userInfo.username == 'system:serviceaccount:{{ .Release.Namespace }}:nova-node'"}
  variables:
    # The API server takes this from the pod that the token is bound to.
    - {name: node, expression: "request.userInfo.?extra[?'authentication.kubernetes.io/node-name'].orValue([''])[0]"}
  validations:
    - expression: request.resource.resource != 'nodeconfigs' || request.name == variables.node
      message: an agent may write only the status of its own node
    - expression: >-
        request.resource.resource != 'events' || dyn(object).reportingController == 'nova.io/agent' &&
        dyn(object).reportingInstance == variables.node && (dyn(object).regarding.kind == 'Pod' ||
        dyn(object).regarding.kind in ['Node', 'NodeConfig'] && dyn(object).regarding.name == variables.node)
      message: an agent may report only under its own name, and only about pods and its own node
    - expression: request.resource.resource != 'certificatesigningrequests' || dyn(object).spec.signerName == 'nova.io/svid'
      message: an agent may request certificates only from nova.io/svid
    - expression: request.operation != 'CREATE' || !has(object.metadata.finalizers)
      message: an agent may not set finalizers
{{- end }}
