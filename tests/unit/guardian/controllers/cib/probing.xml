<xpath-query>
  <nvpair id="cluster-stonith-enabled" name="stonith-enabled" value="true"/>
  <node_state id="2" uname="n2" in_ccm="true" crmd="online" crm-debug-origin="do_update_resource" join="member" expected="member">
    <transient_attributes id="2">
      <instance_attributes id="status-2">
        <nvpair id="status-2-.feature-set" name="#feature-set" value="3.16.1"/>
      </instance_attributes>
    </transient_attributes>
    <lrm id="2">
      <lrm_resources>
        <lrm_resource id="fencing" type="fence_lab" class="stonith">
          <lrm_rsc_op id="fencing_last_0" operation_key="fencing_monitor_0" operation="monitor" crm-debug-origin="do_update_resource" crm_feature_set="3.16.1" transition-key="3:12:7:94fc211b-2630-4be8-94e9-433c944f02c2" transition-magic="0:7;3:12:7:94fc211b-2630-4be8-94e9-433c944f02c2" exit-reason="" on_node="n2" call-id="5" rc-code="7" op-status="0" interval="0" last-rc-change="1797500983" exec-time="4" queue-time="0" op-digest="977a3a03cbd5d92302c9b9286232fc70"/>
        </lrm_resource>
        <lrm_resource id="food" type="food" class="ocf" provider="food">
          <lrm_rsc_op id="food_last_0" operation_key="food_monitor_0" operation="monitor" crm-debug-origin="do_update_resource" crm_feature_set="3.16.1" transition-key="4:12:7:94fc211b-2630-4be8-94e9-433c944f02c2" transition-magic="-1:193;4:12:7:94fc211b-2630-4be8-94e9-433c944f02c2" exit-reason="" on_node="n2" call-id="-1" rc-code="193" op-status="-1" interval="0" last-rc-change="1797500983" exec-time="0" queue-time="0" op-digest="f2317cad3d54cec5d7d7aa7d0bf35cf8" op-force-restart="  daemon args config external user data_dir address port  " op-restart-digest="f2317cad3d54cec5d7d7aa7d0bf35cf8" op-secure-params="  user  " op-secure-digest="f2317cad3d54cec5d7d7aa7d0bf35cf8"/>
        </lrm_resource>
      </lrm_resources>
    </lrm>
  </node_state>
</xpath-query>
