<xpath-query>
  <cib crm_feature_set="3.16.1" validate-with="pacemaker-3.7"/>
  <cluster_property_set id="cluster"/>
  <nvpair id="cluster-stonith-enabled" name="stonith-enabled" value="false"/>
  <node_state id="2" uname="n2" in_ccm="false" crmd="offline" crm-debug-origin="do_state_transition" join="down" expected="member">
    <lrm id="2">
      <lrm_resources>
        <lrm_resource id="fencing" type="fence_lab" class="stonith">
          <lrm_rsc_op id="fencing_last_0" operation_key="fencing_monitor_0" operation="monitor" crm-debug-origin="do_update_resource" crm_feature_set="3.16.1" transition-key="3:43:7:94fc211b-2630-4be8-94e9-433c944f02c2" transition-magic="0:7;3:43:7:94fc211b-2630-4be8-94e9-433c944f02c2" exit-reason="" on_node="n2" call-id="5" rc-code="7" op-status="0" interval="0" last-rc-change="1797501291" exec-time="12" queue-time="0" op-digest="977a3a03cbd5d92302c9b9286232fc70"/>
        </lrm_resource>
        <lrm_resource id="food" type="food" class="ocf" provider="food">
          <lrm_rsc_op id="food_last_0" operation_key="food_start_0" operation="start" crm-debug-origin="do_update_resource" crm_feature_set="3.16.1" transition-key="11:43:0:94fc211b-2630-4be8-94e9-433c944f02c2" transition-magic="0:0;11:43:0:94fc211b-2630-4be8-94e9-433c944f02c2" exit-reason="" on_node="n2" call-id="11" rc-code="0" op-status="0" interval="0" last-rc-change="1797501292" exec-time="2026" queue-time="0" op-digest="f2317cad3d54cec5d7d7aa7d0bf35cf8" op-force-restart="  daemon args config external user data_dir address port  " op-restart-digest="f2317cad3d54cec5d7d7aa7d0bf35cf8" op-secure-params="  user  " op-secure-digest="f2317cad3d54cec5d7d7aa7d0bf35cf8"/>
          <lrm_rsc_op id="food_monitor_11000" operation_key="food_monitor_11000" operation="monitor" crm-debug-origin="do_update_resource" crm_feature_set="3.16.1" transition-key="12:43:0:94fc211b-2630-4be8-94e9-433c944f02c2" transition-magic="0:0;12:43:0:94fc211b-2630-4be8-94e9-433c944f02c2" exit-reason="" on_node="n2" call-id="13" rc-code="0" op-status="0" interval="11000" last-rc-change="1797501294" exec-time="648" queue-time="0" op-digest="4811cef7f7f94e3a35a70be7916cb2fd" op-secure-params="  user  " op-secure-digest="4811cef7f7f94e3a35a70be7916cb2fd"/>
        </lrm_resource>
      </lrm_resources>
    </lrm>
  </node_state>
</xpath-query>
