<xpath-query>
  <nvpair id="cluster-stonith-enabled" name="stonith-enabled" value="true"/>
  <node_state id="2" uname="n2" in_ccm="0" crmd="0" crm-debug-origin="do_state_transition" join="down" expected="member">
    <lrm id="2">
      <lrm_resources>
        <lrm_resource id="fencing" class="stonith" type="fence_lab">
          <lrm_rsc_op id="fencing_last_0" operation_key="fencing_monitor_0" operation="monitor" crm-debug-origin="controld_update_resource_history" crm_feature_set="3.20.0" transition-key="2:1:7:2007fe09-a908-4e9c-b945-bdfa91cce1f7" transition-magic="0:7;2:1:7:2007fe09-a908-4e9c-b945-bdfa91cce1f7" exit-reason="" on_node="n2" call-id="5" rc-code="7" op-status="0" interval="0" last-rc-change="1797501061" exec-time="1" queue-time="0" op-digest="977a3a03cbd5d92302c9b9286232fc70"/>
        </lrm_resource>
        <lrm_resource id="food" class="ocf" provider="food" type="food">
          <lrm_rsc_op id="food_last_0" operation_key="food_promote_0" operation="promote" crm-debug-origin="controld_update_resource_history" crm_feature_set="3.20.0" transition-key="6:3:0:2007fe09-a908-4e9c-b945-bdfa91cce1f7" transition-magic="0:0;6:3:0:2007fe09-a908-4e9c-b945-bdfa91cce1f7" exit-reason="" on_node="n2" call-id="14" rc-code="0" op-status="0" interval="0" last-rc-change="1797501140" exec-time="810" queue-time="0" op-digest="f2317cad3d54cec5d7d7aa7d0bf35cf8" op-force-restart="  daemon args config external user data_dir address port  " op-restart-digest="f2317cad3d54cec5d7d7aa7d0bf35cf8" op-secure-params="  user  " op-secure-digest="f2317cad3d54cec5d7d7aa7d0bf35cf8"/>
          <lrm_rsc_op id="food_monitor_10000" operation_key="food_monitor_10000" operation="monitor" crm-debug-origin="controld_update_resource_history" crm_feature_set="3.20.0" transition-key="8:4:8:2007fe09-a908-4e9c-b945-bdfa91cce1f7" transition-magic="0:8;8:4:8:2007fe09-a908-4e9c-b945-bdfa91cce1f7" exit-reason="" on_node="n2" call-id="16" rc-code="8" op-status="0" interval="10000" last-rc-change="1797501142" exec-time="650" queue-time="0" op-digest="4811cef7f7f94e3a35a70be7916cb2fd" op-secure-params="  user  " op-secure-digest="4811cef7f7f94e3a35a70be7916cb2fd"/>
        </lrm_resource>
      </lrm_resources>
    </lrm>
  </node_state>
</xpath-query>
